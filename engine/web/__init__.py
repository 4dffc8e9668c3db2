"""Web pages and HTTP servers: the dashboard and metrics of a store, the status page and report of a
MapReduce job, and the HTML page of a word count."""
