#!/bin/sh
# Reads or decodes the files of a folder, with several programs at a time. The output is discarded.
# usage: read_files.sh WORKERS FILES_PER_PROGRAM FOLDER PROGRAM [OPTION...]
workers=$1 batch=$2 folder=$3
shift 3
find "$folder" -type f -print0 | xargs -0 -P "$workers" -n "$batch" "$@" > /dev/null
