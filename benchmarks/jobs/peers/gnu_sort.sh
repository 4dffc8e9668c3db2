#!/bin/sh
# GNU sort, followed by a sync of its output. Its temporary files are on the disk of the output.
# usage: gnu_sort.sh MEMORY THREADS OUTPUT INPUT...
set -e
memory=$1 threads=$2 output=$3
shift 3
LC_ALL=C sort -S "$memory" --parallel="$threads" -T "$(dirname "$output")" -o "$output" "$@"
sync "$output"
