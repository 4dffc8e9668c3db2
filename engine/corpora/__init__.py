"""Input texts for word counts: books that are downloaded and verified, and generated prose with
known counts.

`engine data fetch` and `engine data generate` use this package. In reading order:

* `catalogue`: the known texts, their editions and digests
* `fetch`: fills a folder with books from the first source that works
* `providers`: the sources. They use `download` (HTTP), `gutenberg`, `npm` and `archives`.
* `generate`: writes prose of any size; `text_model` defines its statistics
* `dataset_dir`: installs texts with a manifest, so that the next run repairs an interrupted one
"""
