"""`engine count`: the job `wordcount` with defaults for real text, and one table of its output.

`word_counts` runs the job, with its files in a `work_folder`. The job's output files are called
*parts*. `sorted_table` then plans the tasks (`table_tasks`) that sort each part (`table_runs`) and
format ranges of the sorted rows (`table_formats`). `table_threads` runs these tasks locally, and
`table_executors` on Spark. `table_file` joins their results into one file.

`totals` describes the totals to which the frequencies refer, `remote_work` handles files at URLs,
and `library` has the function `count` for programs.
"""
