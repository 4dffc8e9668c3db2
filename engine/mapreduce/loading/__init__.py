"""Brings a user's job from the user's program into a worker process.

The *program* is the script, notebook or test that defines a job and starts it. The job's methods
may read the program's variables, so a worker needs their current values as well as the code.
`engine.mapreduce.handover` chooses between two routes: to fork the program, or to send its state.

**1. The program finds the job and checks it.**

* `job_loader` turns a name such as `count.py:Count` into a class, and creates the job.
* `step_classes` derives one class for each step of a pipeline.
* `job_errors` and `name_checks` explain mistakes in the job's code.

**2a. Workers are forked from the program, if that is safe.** A fork has all variables already.

* `reachable` finds the files, locks, libraries and variables that the job can reach.
* `program_copy` decides from these whether a fork is safe, and forks.

**2b. On request, workers are new processes, and the program sends them its state.**

* `capture` decides which of the user's modules a worker imports, and which it rebuilds.
  `reimport` reads their source to predict what an import would do.
* `collector` follows the job's code to every variable that it uses. `code_references` reads the
  names from the bytecode, and `introspection` looks inside objects.
* `object_codec` turns values into bytes, and `definition_encoder` does so for functions and
  classes. Both follow `recipes`. `plain_trees` is a fast path for large tables. `array_recipes`,
  `array_views` and `mapped_arrays` handle NumPy arrays.
* `shared_objects` records which references lead to the same object.
* `hidden_state` and `process_settings` add state that is in no variable, such as the locale.
* `program_state` holds the result, writes it to a file, and applies it in the worker.

**3. The worker creates its own instance of the job.**

* `worker_job` is the worker's entry point on both routes.
* `import_guard` keeps the worker's import of the user's files from repeating side effects.
* `written_files` keeps the job's `__init__` from truncating a file that the program is writing.

**Resuming.** Finished work is reused only if the job is unchanged. To find that out, `job_sources`
hashes its source files, `variable_digests` its variables, and `step_digest` each step of a
pipeline. They are helped by `module_files`, `stable_recipes` and `table_digest`.

Terms:

* *user's module*: one that is not part of Python, of an installed package, or of the engine.
* *imported module*: a user's module that the worker imports itself. The worker then overwrites
  the variables that differ from the program's.
* *rebuilt module*: a module that the worker does not import, such as a notebook. The worker
  creates it empty, and fills it with the functions, classes and values that the program has sent.
* *recipe*: the calls that re-create one object in another process, like pickle's `__reduce__`.
* *local object*: an object that cannot be sent, such as an open file. The worker uses the
  corresponding object that its own import has created.
* *digest*: a hash of code or of a value, which is equal in two runs of an unchanged program.
"""
