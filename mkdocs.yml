# `make docs` builds the manual. With --strict, each warning below is an error.
site_name: engine
site_dir: build/docs
use_directory_urls: false  # the pages also work as local files
theme:
  name: mkdocs
  highlightjs: false  # it would be loaded from another host
extra_css: [manual.css]
hooks:
  - .ci/mkdocs_hooks.py
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - Jobs:
      - jobs/counting.md
      - jobs/words.md
      - jobs/documents.md
      - jobs/fields.md
      - jobs/writing.md
      - jobs/batches.md
      - jobs/pipelines.md
      - jobs/programs.md
      - jobs/inputs.md
      - jobs/csv.md
      - jobs/parquet.md
      - jobs/urls.md
      - jobs/outputs.md
      - jobs/running.md
      - jobs/spark.md
  - Store:
      - store/using.md
      - store/redis.md
      - store/queues.md
      - store/deploying.md
      - store/monitoring.md
      - store/maintenance.md
      - store/upgrading.md
      - store/recovery.md
      - store/sharding.md
      - store/library.md
  - Instruments:
      - instruments/playground.md
      - instruments/measuring.md
      - instruments/comparing.md
      - instruments/measuring-stores.md
      - instruments/crash.md
      - instruments/kill-tests.md
      - instruments/job-tests.md
      - instruments/servers.md
      - instruments/clusters.md
      - instruments/workers.md
      - instruments/chaos.md
      - instruments/verify.md
  - Internals:
      - internals/architecture.md
      - internals/labs.md
      - internals/raft.md
      - internals/formats.md
      - internals/resources.md
      - CONTRIBUTING.md
  - Look-up:
      - commands.md
      - api.md
      - reference.md
      - guarantees.md
      - SECURITY.md
      - glossary.md
      - platforms.md
      - benchmarks.md
      - CHANGELOG.md
