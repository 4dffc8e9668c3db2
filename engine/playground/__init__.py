"""Playground: runs a store and a word count on real processes, with a web page on which the user
can kill or pause them and see that nothing is lost.

`server` serves the page. `replicas` runs the store, and `writes` is its client. `rounds` runs the
word count in `job` repeatedly, and checks each output.
"""
