"""Extracts the text from documents such as HTML, PDF and the pages of dumps.

`kinds` is the table of formats. `extractor` cuts files into documents, and `process` runs the
parsing libraries in a helper process with limits of time and memory. Each other module handles one
family of formats. In the extracted text, a blank line separates paragraphs, table cells and other
blocks.

Most functions that extract text take an argument `option`, which is the job's `--encoding`, or "".
"""
