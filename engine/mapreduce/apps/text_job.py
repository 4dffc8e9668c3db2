"""`TextJob`, the base class of the built-in jobs `wordcount`, `index` and `grep`."""

from __future__ import annotations

from engine.errors import UsageError
from engine.mapreduce.job import KEYWORD_SETTINGS, Job, class_settings, own_members
from engine.static_typing import Any, Mapping, Sequence

NOT_SET = "(none)"
"""Default of a built-in option that is not set. Unlike None, it differs from any default that a
subclass gives to an option of the same name, so `check_option_names` sees the clash."""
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
IMPLIED = "implied"
"""Value of the option `extract` if a count's pattern looks for addresses, and the user has not said
whether to extract. It means yes, but documents with markup are refused: their text lacks the
addresses of their links."""

_SWITCHES = (
    "extract", "fold_case", "lower", "no_dictionary", "no_numbers", "ngram_per_sentence", "table",
)  # fmt: skip
_PACKAGE = f"{__package__}."
_DEFAULTS = TEXT_OPTIONS | WORD_OPTIONS | COUNT_OPTIONS | {"fold_case": NOT_SET}


class TextJob(Job):
    """Base class of the built-in jobs whose records are text: lines, whole files, or with the
    option `field` one field of each JSON, CSV or Parquet record."""

    _engine_plain_options: tuple[str, ...] = ("field", "strip_gutenberg")
    """The options that a subclass with the built-in `map` and `reduce` may set in `options`."""

    @classmethod
    def _engine_keywords(cls) -> Sequence[str]:
        return (*_built_in_options(cls), *KEYWORD_SETTINGS)

    def __init__(self, **settings: Any) -> None:
        for name, value in class_settings(type(self)).items():
            if name not in KEYWORD_SETTINGS:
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
    if (name, value) == ("extract", IMPLIED):
        return True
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


def is_switched_off(job: Job, name: str) -> bool:
    """Return whether a built-in switch is set to no, as opposed to not set."""
    return str(_setting(job, name)).lower() in NO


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


def check_option_names(cls: type[Job], settings: Mapping[str, Any]) -> None:
    """Raise UsageError if a subclass of a built-in job, or its pipeline, declares an option of that
    job again, and so may mean an option of its own. `settings` are the options of this run."""
    if not issubclass(cls, TextJob):
        return
    steps = getattr(getattr(cls, "_engine_place", None), "written", ())
    for name, default in _built_in_options(cls).items():
        if name in cls._engine_plain_options:
            owners = [cls] if _declares(cls, name, default) and not _is_plain(cls, name) else []
        elif name == "fold_case" and settings.get(name, cls.options.get(name)) == "no":
            continue  # the word count's default, which a pipeline passes to its other steps
        else:
            owners = [one for one in (*steps, cls) if _declares(one, name, default)]
        if owners:
            base = _built_in_base(cls).__name__
            owner = f"class {owners[0].__name__}"
            if steps and owners[0] is cls:
                owner = f"the pipeline of {owner}"
            raise UsageError(
                f"{owner} has {name!r} in its options, which is a built-in option of {base}; "
                f"rename an option of your own, or leave {base}.options as they are and set the "
                f"built-in one with `class …({base}, {name}=…)`."
            )


def _declares(cls: type[Job], name: str, default: Any) -> bool:
    """Return whether the `options` of a class change the default of a built-in option that is not
    set by default."""
    default = _built_in_options(cls).get(name, default)
    return default in (NOT_SET, False) and cls.options.get(name, default) != default


def _is_plain(cls: type[TextJob], name: str) -> bool:
    """Return whether `name` in the `options` of a subclass sets the built-in option. The subclass
    must inherit `map` and `reduce`, and if it has other methods, extend the options of its base."""
    modules = (getattr(method, "__module__", "") for method in (cls.map, cls.reduce))
    if name in class_settings(cls) or not all(module.startswith(_PACKAGE) for module in modules):
        return False
    lists = (value for key, value in own_members(cls) if key == "options" and name in value)
    extends = all({*TextJob._engine_plain_options} <= {*one} for one in lists)
    return extends or not has_own_methods(cls)


def _setting(job: Job, name: str) -> Any:
    """Return the value of a built-in option, not yet converted to its type. For a job that has no
    such built-in option, that is the default."""
    settings = job.settings if name in _built_in_options(type(job)) else {}
    return settings.get(name, _DEFAULTS[name])


def _built_in_base(cls: type[Job]) -> type[Job]:
    bases = (base for base in cls.__mro__ if base.__module__.startswith(_PACKAGE))
    return next(bases, Job)


def _built_in_options(cls: type[Job]) -> dict[str, Any]:
    return _built_in_base(cls).options
