"""Inputs at URLs: `remote_listing` finds them and `remote_files` downloads them."""
