"""`engine count`: the job `wordcount` with defaults for real text, and one table of its output.

`word_counts` runs the job in a `work_folder`. `sorted_table` plans the `table_tasks` that sort its
parts into `table_runs` and write ranges of these in one of the `table_formats`; `table_threads`
or `table_executors` runs them. `table_file` joins their pieces, and `totals` describes its
divisors. `remote_work` has the files at URLs, and `library` the function for programs.
"""
