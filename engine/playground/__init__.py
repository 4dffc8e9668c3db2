"""Playground: a store and a word count on real processes, and a web page that disturbs them.

`server` serves the page. `replicas` and `writes` are the store and its client; `rounds` runs `job`
again and again and checks each output.
"""
