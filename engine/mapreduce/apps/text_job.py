"""`TextJob`, the base class of the built-in jobs `wordcount`, `index` and `grep`."""

from __future__ import annotations

from engine.errors import UsageError
from engine.mapreduce.job import KEYWORD_SETTINGS, Job, class_settings, own_members
from engine.static_typing import Any, Iterator, Sequence

NOT_SET = "(none)"
"""Default value of the built-in options, which means that the user has not set them.

If a subclass declares an option of the same name with another default, engine can tell that it is
the subclass's own.
"""
TEXT_OPTIONS: dict[str, Any] = {"field": NOT_SET, "strip_gutenberg": False, "extract": NOT_SET}
"""Options that `wordcount`, `index` and `grep` all have. engine applies them before `map` gets a
record."""
RULE_OPTIONS: dict[str, Any] = dict.fromkeys(
    (
        "lower", "language", "word_pattern", "no_numbers", "no_dictionary", "ngram_per_sentence",
        "stem", "lemmas",
    ),
    NOT_SET,
)  # fmt: skip
"""Options of `wordcount` and `index` that the simple function `wordcount.words` cannot apply. If
one is set, the job uses a `WordFinder` instead."""
WORD_OPTIONS: dict[str, Any] = {
    "ngram": NOT_SET,
    "ngram_per_line": False,
    "stop_words": NOT_SET,
    **RULE_OPTIONS,
}
"""The options of `wordcount` and `index` that say what counts as a word or n-gram, apart from
`words` and `fold_case`."""
COUNT_OPTIONS: dict[str, Any] = {"min_count": NOT_SET, "by": NOT_SET, "table": NOT_SET}
"""Options that only `wordcount` has."""
BOUNDARY_RULES = ("unicode", "prose")
"""Values of the option `words` that split text at Unicode's word boundaries (UAX #29). A job with
one of them uses a `WordFinder`."""
STOP_WORDS_COUNTER = "stop words"
"""Name of the counter for stop words that were left out. It is only incremented when `engine count`
counts n-grams, since collocation scores need the total of all words."""
NGRAM_MAX = 8
YES, NO = ("yes", "true", "on", "1"), ("no", "false", "off", "0")
"""Accepted texts of a boolean option, in any case."""

_SWITCHES = (
    "extract", "fold_case", "lower", "no_dictionary", "no_numbers", "ngram_per_sentence", "table",
)  # fmt: skip
_PACKAGE = f"{__package__}."
_DEFAULTS = TEXT_OPTIONS | WORD_OPTIONS | COUNT_OPTIONS | {"fold_case": NOT_SET}


class TextJob(Job):
    """Base class of the built-in jobs whose records are text: lines, whole files, or with the
    option `field` one field of each JSON, CSV or Parquet record."""

    _engine_released_options: tuple[str, ...] = ("field", "strip_gutenberg")

    @classmethod
    def _engine_keywords(cls) -> Sequence[str]:
        return (*_built_in_options(cls), *KEYWORD_SETTINGS)

    def __init__(self, **settings: Any) -> None:
        cls = type(self)
        for name, value in class_settings(cls).items():
            if name not in KEYWORD_SETTINGS and not _is_own_option(cls, name):
                settings.setdefault(name, value)
        super().__init__(**settings)
        field = text_option(self, "field")
        if field == "":
            raise UsageError("--field is empty: perhaps a variable of the shell is not set.")
        if field and self.records in ("files", "documents", "fixed", "pairs"):
            raise UsageError(
                f'{type(self).__name__} has records = "{self.records}", which have no fields; '
                "leave out --field."
            )

    def _engine_check_text(self, record: Any) -> None:
        if not isinstance(record, str):
            raise TypeError(
                f"it needs text, not a {type(record).__name__}; name the field that has the text "
                "with --field, or with the option `field`"
            )


def text_option(job: Job, name: str) -> Any:
    """Return the value of a built-in option of `wordcount`, `index` or `grep`, such as `lower`, in
    its proper type.

    An option that is not set gives False for a switch, 1 for `ngram` and `min_count`, and otherwise
    None. For a range of n-grams, `ngram` gives the largest size.
    """
    if name == "ngram":
        return ngram_sizes(job)[1]
    value = _setting(job, name)
    if name in _SWITCHES:
        if str(value).lower() not in (*YES, *NO, NOT_SET):
            raise UsageError(f"The option {name} is yes or no, not {value!r}.")
        return str(value).lower() in YES
    if name != "min_count":
        return None if value == NOT_SET else value
    try:
        return 1 if value == NOT_SET else int(value)
    except ValueError:
        raise UsageError(f"wordcount: option {name} is a whole number, not {value!r}.") from None


def ngram_sizes(job: Job) -> tuple[int, int]:
    """Return the number of words in the shortest and in the longest n-grams of a job."""
    if (value := _setting(job, "ngram")) == NOT_SET:
        return 1, 1
    try:
        sizes = [int(part) for part in (value.split("-", 1) if type(value) is str else [value])]
    except ValueError:
        sizes = [0]
    if not 1 <= sizes[0] <= sizes[-1] <= NGRAM_MAX:
        advice = f"give a number from 1 to {NGRAM_MAX}, or a range such as 1-3"
        raise UsageError(f"--ngram {value}: {advice}.")
    return sizes[0], sizes[-1]


def has_own_methods(cls: type[Job]) -> bool:
    """Return whether a subclass of a built-in job has methods other than `__init__`."""
    return any(callable(member) and name != "__init__" for name, member in own_members(cls))


def _setting(job: Job, name: str) -> Any:
    """Return the value of a built-in option, not yet converted to its type. If a subclass uses an
    option of the same name for its own purpose, the value comes only from a keyword of the class
    statement, or else is the default."""
    if not isinstance(job, TextJob):
        return _DEFAULTS[name]
    is_own = _is_own_option(type(job), name)
    return (class_settings(type(job)) if is_own else job.settings).get(name, _DEFAULTS[name])


def _built_in_options(cls: type[Job]) -> dict[str, Any]:
    bases = (base for base in cls.__mro__ if base.__module__.startswith(_PACKAGE))
    return getattr(next(bases, Job), "options", {})


def _declares(cls: type[Job], name: str) -> bool:
    """Return whether a class lists the built-in option `name` in its `options` with a default other
    than the built-in one."""
    if name not in _DEFAULTS or cls.options.get(name, _DEFAULTS[name]) == _DEFAULTS[name]:
        return False
    # The word count has always had `fold_case`, with a default that subclasses may change.
    return name != "fold_case" or _built_in_options(cls).get(name, NOT_SET) == NOT_SET


def _is_own_option(cls: type[TextJob], name: str) -> bool:
    """Return whether a subclass of a built-in job, or its pipeline, uses `name` for an option of
    its own, so that engine must not apply the built-in option of that name.

    That is normally so if it declares the name in `options`. But release 0.3 let a subclass set
    some built-in options in this way. Such a name is the subclass's own only if it also has its own
    `map` or `reduce`, gives the name as a class keyword too, or reads the option and seems to be
    older than 0.3.
    """
    if name not in cls._engine_released_options:
        steps = getattr(getattr(cls, "_engine_place", None), "written", ())
        return any(_declares(one, name) for one in (cls, *steps))
    if not _declares(cls, name):
        return False
    if name in class_settings(cls) or _has_own_map_or_reduce(cls):
        return True
    # A job for 0.3 extends the options of its base; one that lists them without these is older.
    lists = (value for key, value in own_members(cls) if key == "options")
    is_older = any(name in one and not {"field", "strip_gutenberg"} <= {*one} for one in lists)
    return is_older and has_own_methods(cls) and _reads(cls, name)


def _has_own_map_or_reduce(cls: type[Job]) -> bool:
    modules = (getattr(method, "__module__", "") for method in (cls.map, cls.reduce))
    return not all(module.startswith(_PACKAGE) for module in modules)


def _reads(cls: type[Job], name: str) -> bool:
    from engine.mapreduce.loading.own_attributes import mentions

    return mentions(own_members(cls), name)


def doubtful_options(job: Job) -> list[str]:
    """Return the names of the options whose meaning in a subclass of a built-in job is ambiguous.

    An option is ambiguous if release 0.3 made it a built-in option, and the subclass both declares
    and reads it. A job written for 0.3 may mean the built-in option, but one written for 0.2 means
    an option of its own.
    """
    cls = type(job)
    if not issubclass(cls, TextJob) or _has_own_map_or_reduce(cls) or not has_own_methods(cls):
        return []
    names = (name for name in cls._engine_released_options if name not in class_settings(cls))
    return [name for name in names if _declares(cls, name) and _reads(cls, name)]


def option_warnings(job: Job) -> Iterator[str]:
    """Yield a warning for each option of a subclass for which engine had to guess whether it is the
    built-in option or the subclass's own."""
    cls = type(job)
    if not issubclass(cls, TextJob):
        return
    steps = getattr(getattr(cls, "_engine_place", None), "written", (cls,))
    for name in _built_in_options(cls):
        is_own = _is_own_option(cls, name)
        is_new = is_own and _declares(cls, name) and name not in cls._engine_released_options
        if name in doubtful_options(job) or (is_new and not any(_reads(s, name) for s in steps)):
            meaning = "its own" if is_own else "the built-in one"
            yield (
                f"the option {name} of {cls.__name__} was taken for {meaning}; rename an option of "
                f"your own, and set a built-in one as `class {cls.__name__}(…, {name}=…)`."
            )
