"""Progress of a running job: the progress line, and the data of the status page and the report."""
