"""Benchmark of the store on slow links, between hosts in network namespaces."""
