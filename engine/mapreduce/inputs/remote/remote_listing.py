"""Finds the files of INPUTs that are URLs: single files, folders and patterns."""

from __future__ import annotations

import glob
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from io import BytesIO
from typing import Any
from urllib.parse import urlsplit

from engine.errors import EngineError, NotFoundError, UsageError
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.folder_rules import (
    FolderRules,
    describe_unfinished,
    is_written_by_job,
    spreadsheet_output,
    unfinished_spark_output,
)
from engine.mapreduce.inputs.folder_signs import FolderSigns
from engine.mapreduce.inputs.input_files import (
    FOLDER_MARKER,
    HEAD_BYTES,
    TEMPORARY,
    InputFile,
    is_hidden,
    is_marker,
    is_partition,
    order_outputs,
    public_name,
    stream_input,
)
from engine.mapreduce.inputs.path_filter import PathFilter
from engine.mapreduce.inputs.records.record_formats import LINES, format_by_name, format_suffix
from engine.mapreduce.inputs.remote.http_index import read_index
from engine.mapreduce.inputs.remote.http_replies import Reply, http_info, name_with_target
from engine.mapreduce.inputs.remote.remote_requests import (
    Info,
    MissingBucket,
    explain_errors,
    identity_of,
    open_system,
    parse_time,
    retry,
)
from engine.mapreduce.inputs.remote.url_names import decode_names, is_http, path_of_url
from engine.mapreduce.outputs.output_committer import (
    FORMAT,
    JOB,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    MANIFESTS,
    OUTPUT_PREFIX,
    STEPS,
    parse_manifest,
    path_beside,
)
from engine.mapreduce.outputs.output_formats import SPREADSHEET
from engine.waiting import pause

DEPTH_MAX = 32
"""Maximum depth of nested index pages that are followed. It ends the search if links form a cycle
in which each page has a new URL."""


class RemoteFinder:
    """Finds the files that the URLs among a job's INPUTs name.

    `on_unfinished` is called with each output of another job that would be read, but has no files
    yet. `skip` is called with the URL, the error and a short reason for a folder that cannot be
    listed completely, and may raise the error. `paths` has the patterns of `--include` and
    `--exclude`.
    """

    def __init__(
        self,
        on_unfinished: Callable[[str], None],
        skip: Callable[[str, EngineError, str], None],
        paths: PathFilter | None = None,
    ) -> None:
        self._on_unfinished, self._skip, self._paths = on_unfinished, skip, paths
        self.hidden: set[str] = set()
        """The URLs of the hidden files and folders that were skipped."""
        self.outputs: set[str] = set()
        """The URLs of the outputs of other jobs that were skipped."""
        self._rules = FolderRules(self._list_names)
        self._query = ""
        """The query string of the URL pattern that is being expanded. It is appended to every
        request for that pattern."""

    def find(self, url: str) -> list[InputFile]:
        """Return the file at a URL, or the files of a folder or pattern, sorted by their URLs."""
        self._query = ""
        with explain_errors(url):
            open_system(url)
        found = self._find_http(url) if is_http(url) else self._find_stored(url)
        if not isinstance(found, InputFile):
            return self._choose_files(url, found)
        if not (paths := self._paths) or paths.admits(found.path):
            return [found]
        may_be_archive = "." not in found.path.rpartition("/")[2]
        return [found] if may_be_archive and not paths.excludes(found.path) else []

    def _find_http(self, url: str) -> InputFile | _Tree:
        # "?" begins the query, and a password may have any character.
        path, mark, query = url.partition("#")[0].partition("?")
        if (wildcard := path.find("*", path.find("/", len("https://")))) >= 0:
            self._query, at = mark + query, path.rfind("/", 0, wildcard) + 1
            pattern = re.sub(r"(%\w\w)+", lambda one: glob.escape(decode_names(one[0])), path[at:])
            tree = _Tree(path[:at], self._paths, pattern)
        elif _is_index(info := _examine(url)) and not mark:
            tree = _Tree(path.rstrip("/") + "/", self._paths)
        else:
            if not mark and is_written_by_job(path.rpartition("/")[2]):
                self._rules.check_file(path, is_named=True)
            return _make_input(url, {} if _is_generated(url, info) else info)
        self._walk_pages(tree, "", ())
        return tree

    def _walk_pages(self, tree: _Tree, folder: str, above: tuple[str, ...]) -> None:
        """Add the entries of a folder's index page to `tree`, and recursively those of its
        subfolders. `above` has the URLs of the parent pages, to detect cycles."""
        url = tree.root + folder + self._query
        if len(above) == DEPTH_MAX:
            raise UsageError(
                f"{public_name(url)} is more than {DEPTH_MAX} folders deep, which is the limit; "
                "if links form a cycle, name the folders outside it."
            )
        page = retry(url, partial(read_index, url))
        if page.url in above:
            return
        for entry in page.entries:
            tree.add_name(folder + entry)
        doubt = page.doubt
        for path in page.with_query:
            if tree.match(folder + path) is not None:
                doubt = f"it links to {decode_names(path)} only with a query"
        if doubt:
            text = (
                f"The index page {public_name(url)} may not give all files, since {doubt}; name "
                "the files, or read those that it gives with --skip-unreadable."
            )
            self._skip(public_name(url), UsageError(text), f"an index page, but {doubt}")
        for path in (folder + entry for entry in page.entries):
            if not path.endswith("/") and (info := self._examine_link(tree, path)) is not None:
                tree.files[path] = info
            elif tree.may_contain(below := path.rstrip("/")):
                self._walk_pages(tree, f"{below}/", (*above, page.url))

    def _examine_link(self, tree: _Tree, path: str) -> Info | None:
        """Find out whether a link of an index page leads to a file or a folder, if it has no
        trailing slash to show that. Return the file's size and version, or None for a folder. The
        result is {} if the job reads neither the link's target nor anything inside it."""
        url, has_suffix = tree.root + path + self._query, "." in path.rpartition("/")[2]
        is_wanted = tree.match(path) is not None
        if not is_wanted and not (tree.may_contain(path) and not has_suffix):
            return {}
        try:
            info = _examine(url)
        except NotFoundError:
            if is_wanted:
                raise
            return {}
        is_bare = info["is_page"] and not has_suffix
        is_listing = _has_slash(info) and info["media_type"].endswith(("json", "xml"))
        if _is_index(info) or is_listing or (is_bare and self._list_names(tree.root + path)):
            return None
        return info

    def _find_stored(self, url: str) -> InputFile | _Tree:
        system, path = open_system(url)
        wildcard = re.search(r"[*?[]", path)
        info: Info = {}
        refusal = None
        try:
            info = retry(url, partial(system.info, path))
        except MissingBucket:
            raise  # a listing would be empty
        except NotFoundError as error:
            refusal = error  # rights for a prefix do not include the object with its name
        if wildcard and not info:
            pattern = path[path.rfind("/", 0, wildcard.start()) + 1 :].rstrip("/")
            tree = _Tree(url.rstrip("/").removesuffix(pattern), self._paths, pattern)
            _walk_store(tree, "")
            return tree
        tree = _Tree(url.rstrip("/") + "/", self._paths)
        is_file = info.get("type") not in (None, "directory")
        if not is_file or url.endswith("/"):
            _walk_store(tree, "")
            if refusal and not tree.names:
                raise refusal
            if tree.files or not (is_file and info["size"]):
                return tree
        elif not info["size"]:
            with suppress(NotFoundError):
                _walk_store(tree, "")
            if tree.files:
                return tree
        self._rules.check_file(url, is_named=True)
        return _make_input(url, info)

    def _choose_files(self, url: str, tree: _Tree) -> list[InputFile]:
        """Return the files in `tree` that the job must read. Raises an error if there are none, or
        if they belong to a table or an unfinished output (see `folder_rules`)."""
        depths, checked = {}, set()
        if not tree.pattern:
            checked.add("")
            self._rules.check_folder(tree.root, list(tree.names[""]))
        for path in sorted(tree.files):
            if (depth := tree.match(path)) is None:
                continue
            depths[path] = depth
            if depth == path.count("/") + 1:
                self._rules.check_file(tree.root + path)
            for folder in _folders_of(path)[depth:]:
                if folder not in checked:
                    checked.add(folder)
                    self._rules.check_folder(tree.root + folder, list(tree.names[folder]))
        tree.check_finished(depths)
        manifests = dict(self._read_manifests(tree, list(depths)))
        paths = self._without_outputs(tree, order_outputs(depths, manifests), manifests)
        self.hidden |= tree.hidden
        if not paths and not tree.has_left_out:
            what = "no file matches this pattern" if tree.pattern else "no files in it to read"
            raise NotFoundError(f"{public_name(url)}: {what}.")
        return [_make_input(tree.root + path + self._query, tree.files[path]) for path in paths]

    def _without_outputs(
        self, tree: _Tree, paths: list[str], manifests: dict[str, dict[str, Any]]
    ) -> list[str]:
        """Return the `paths` that are not the outputs of other jobs, or all if there are no others.
        Raises an error for an output that the job would read, but cannot."""
        outputs = {_folders_of(path)[-1]: manifest for path, manifest in manifests.items()}
        skipped = {folder for folder in outputs if folder and not is_partition(folder)}

        def is_skipped(path: str) -> bool:
            folder, slash, name = path.rpartition("/")
            return name.startswith(OUTPUT_PREFIX) and folder + slash in skipped

        if others := [path for path in paths if not is_skipped(path)]:
            self.outputs |= {path_of_url(tree.root + folder).rstrip("/") for folder in skipped}
        for folder, manifest in outputs.items():
            is_read = not others or folder not in skipped
            if is_read and manifest.get("output", {}).get("name") == SPREADSHEET:
                raise spreadsheet_output(tree.root + folder)
        for folder in () if others else tree.unfinished_outputs():
            if not paths and not tree.has_left_out:
                raise NotFoundError(describe_unfinished(folder))
            self._on_unfinished(public_name(folder))
        return others or paths

    def _read_manifests(
        self, tree: _Tree, paths: list[str]
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Download the manifest of each folder in which one of `paths` is named like a job's output
        file. Yield (path of the manifest in the tree, its content)."""
        names = (path.rpartition("/") for path in paths)
        marks = (OUTPUT_PREFIX, MANIFEST)
        folders = {above + slash for above, slash, name in names if name.startswith(marks)}
        for folder in sorted(folders):
            url = tree.root + folder
            places = {name: url + name for name in MANIFESTS if name in tree.names[folder]}
            if not places and url.count("/") > len("///"):
                places = {MANIFEST: path_beside(url)}
            for name, place in places.items():
                with suppress(NotFoundError):
                    if manifest := retry(place, partial(_read_manifest, place + self._query)):
                        yield folder + name, manifest

    def _list_names(self, folder: str) -> list[str]:
        """Return the names in a remote folder, or an empty list if it cannot be listed."""
        url = f"{folder}/{self._query}"
        with suppress(EngineError):
            if is_http(url):
                paths = retry(url, partial(read_index, url), is_optional=True).entries
                return [decode_names(path.partition("/")[0]) for path in paths]
            files = retry(url, partial(_list_stored, url, is_whole=True), is_optional=True)
            return list({path.partition("/")[0] for path, _ in files})
        return []


class _Tree:
    """The files and folders found below the URL `root`, as far as a glob `pattern` may match them.
    Without a pattern, all entries match.

    Paths are relative to the root, and written as in URLs. Those of folders end with "/".
    """

    def __init__(self, root: str, paths: PathFilter | None, pattern: str = "") -> None:
        from fsspec.utils import glob_translate

        self.root, self.pattern = root, pattern.rstrip("/")
        self._paths, self.has_left_out = paths, False
        """`_paths` has the patterns of `--include` and `--exclude`. `has_left_out` becomes True
        once they have left out a file or folder."""
        self.files: dict[str, Info] = {}
        self.names: defaultdict[str, dict[str, None]] = defaultdict(dict)
        """The names in each folder, including hidden ones, with their percent-escapes decoded."""
        self.hidden: set[str] = set()
        """The URLs of the hidden files and folders that the job would otherwise read."""
        self._signs = FolderSigns()
        self._decode: Callable[[str], str] = decode_names if is_http(root) else str
        parts = self.pattern.split("/") if pattern else []
        if any("**" in part and part != "**" for part in parts):
            name = public_name(root + pattern)
            raise UsageError(f"{name}: ** must stand alone between slashes, as in **/*.csv.")
        self._matches = re.compile(glob_translate(self.pattern)).match
        fixed = parts[: parts.index("**")] if "**" in parts else parts
        self.levels = [re.compile(glob_translate(part)).match for part in fixed]
        """One matching function for each component of the pattern before its first `**`. Deeper
        components of a path are not checked by these."""

    def add_name(self, path: str) -> None:
        """Record the name of an entry, and those of the folders above it."""
        self._signs.add(self._decode(path))
        folder = ""
        for name in path.rstrip("/").split("/"):
            self.names[folder][self._decode(name)] = None
            folder += f"{name}/"

    def match(self, path: str) -> int | None:
        """Return None if the job does not read the file at `path`. Otherwise return how many
        leading components of the path the input's glob pattern matches: fewer than all if it
        matches a folder above the file, and 0 if there is no pattern."""
        parts = (name := self._decode(path)).split("/")
        found = (end for end in range(1, len(parts) + 1) if self._matches("/".join(parts[:end])))
        depth = next(found, None) if self.pattern else 0
        if depth is None:
            return None
        hidden = self._signs.hidden_part(name, self.pattern)
        if self._paths and not self._paths.admits(path_of_url(self.root + path)):
            self.has_left_out |= not hidden
            return None
        if hidden:
            self._pass_hidden(hidden)
        return None if hidden else depth

    def _pass_hidden(self, path: str) -> None:
        if not is_marker(path.rpartition("/")[2]) and not self._signs.is_mail_marker(path):
            self.hidden.add(path_of_url(self.root) + path)

    def may_contain(self, folder: str) -> bool:
        """Return whether a folder may hold files that the job reads, judging by the glob pattern
        and by `--exclude`. `folder` must not end with a slash."""
        name = self._decode(folder)
        fits = all(level(part) for level, part in zip(self.levels, name.split("/"), strict=False))
        if not fits:
            return False
        hidden = self._signs.hidden_part(name, self.pattern)
        if self._is_excluded(folder):
            self.has_left_out |= not hidden
            return False
        if hidden and _folders_of(hidden)[-1] not in self._signs.maildirs:
            self._pass_hidden(hidden)
            return False
        return True  # only its content shows whether a folder of a Maildir has mail

    def _is_excluded(self, folder: str) -> bool:
        paths = self._paths
        return paths is not None and paths.folder(path_of_url(self.root + folder)).is_excluded

    def check_finished(self, paths: Iterable[str]) -> None:
        """Raise UsageError if one of `paths` lies in an unfinished output of Spark or Hadoop."""
        for folder in self._signs.unfinished():
            is_read = any(self._decode(path).startswith(folder) for path in paths)
            if is_read and not self._is_excluded(folder + TEMPORARY):
                raise unfinished_spark_output(self.root + folder)

    def unfinished_outputs(self) -> Iterator[str]:
        """Yield the URLs of the folders that hold nothing but the work in progress of a job."""
        for folder, names in self.names.items():
            is_read = not folder or self.may_contain(folder[:-1])
            if names and names.keys() <= {JOB, STEPS} and is_read:
                yield (self.root + folder).rstrip("/")


def _folders_of(path: str) -> list[str]:
    """Return the paths of the folders above a file in a tree, beginning with "" for the root."""
    parts = path.split("/")
    return ["/".join([*parts[:end], ""]) for end in range(len(parts))]


# --- object stores and other file systems --------------------------------------------------------


def _walk_store(tree: _Tree, folder: str) -> None:
    """List a folder of an object store, and add the entries below it to `tree`. Empty objects that
    only mark folders are not added as files."""
    url, is_whole = tree.root + folder, folder.count("/") >= len(tree.levels)
    entries = retry(url, partial(_list_stored, url, is_whole=is_whole))
    for path, info in entries:
        tree.add_name(folder + path + ("/" if info["type"] == "directory" else ""))
    below = [path for path, info in entries if info["type"] == "directory"]
    for path in sorted(below, key=is_hidden):  # the others may show that this is a Maildir
        if tree.may_contain(folder + path):
            _walk_store(tree, f"{folder}{path}/")
    for path, info in entries:
        is_folder = f"{folder}{path}/" in tree.names or path.endswith(FOLDER_MARKER)
        if info["type"] != "directory" and path[-1] != "/" and (info.get("size") or not is_folder):
            tree.files[folder + path] = info


def _list_stored(url: str, *, is_whole: bool) -> list[tuple[str, Info]]:
    """List a folder of an object store, and return (relative path, information) for each entry.
    With `is_whole`, one recursive listing returns all files below the folder."""
    system, path = open_system(url)
    folder = path.rstrip("/") + "/"
    try:
        found = system.find(folder, detail=True).values() if is_whole else system.ls(folder, True)
    except FileNotFoundError, NotADirectoryError:
        return []
    below = [info for info in found if info["name"].startswith(folder) and info["name"] != folder]
    entries = [(info["name"].removeprefix(folder), info) for info in below]
    return [
        (path.rstrip("/") if info["type"] == "directory" else path, info) for path, info in entries
    ]


# --- single files --------------------------------------------------------------------------------


def _is_index(info: Info) -> bool:
    return info["is_page"] and _has_slash(info)


def _has_slash(info: Info) -> bool:
    return public_name(info["url"]).endswith("/")


def _examine(url: str) -> Info:
    """Return the size, version and type of the file at an HTTP URL. Raises NotFoundError if the URL
    names a data file, but the server sends a web page, such as a login form."""
    info = http_info(url)
    is_folder = _has_slash(info) and _names_data(info["url"].partition("?")[0].rstrip("/"))
    # Scripts often send data as text/html, so the type alone is no proof.
    is_suspect = info["is_page"] and _names_data(url) and not is_folder
    if is_suspect and retry(url, partial(_begins_with_tag, url)):
        raise NotFoundError(
            f"{name_with_target(url, info['url'])}: the server sends a web page instead of this "
            "file; check the credentials, or give the URL of the raw file."
        )
    return info


def _names_data(url: str) -> bool:
    """Return whether a URL has the suffix of a data file, such as `.csv` or `.txt`."""
    path = urlsplit(url).path
    return format_by_name(path) != LINES or format_suffix(path) in (".txt", ".log", ".json")


def _begins_with_tag(url: str) -> bool:
    with closing(Reply(url)) as reply:
        head = Source(b"", reply.pieces()).fill(HEAD_BYTES)
    return (
        re.match(rb"(?i)(\xef\xbb\xbf)?\s*<(!|\?xml|html|head|body|meta|script)", head) is not None
    )


def _is_generated(url: str, info: Info) -> bool:
    """Return whether the server seems to generate the file at a URL anew for each request, because
    the file's version (ETag or time) is missing or changes every time. Its content may then change
    too, so it must be downloaded only once."""
    seen = [identity_of(info)]
    changed, now = parse_time(info["Last-Modified"]), parse_time(info["Date"])
    may_be_clock = not info["ETag"] and changed and now and abs(now - changed) <= 1
    needed = 2 if may_be_clock else 3  # two servers behind one name give two versions
    while seen[0] is not None and len(seen) < needed:
        if may_be_clock:
            pause(1)  # the resolution of that time
        if (identity := identity_of(http_info(url))) in seen:
            return False
        seen.append(identity)
    return True


def _read_manifest(url: str) -> dict[str, Any] | None:
    if not is_http(url):
        system, path = open_system(url)
        with system.open(path) as file:
            return parse_manifest(file)
    with closing(Reply(url)) as reply:
        source = Source(b"", reply.pieces())
        is_ours = FORMAT.encode() in source.fill(HEAD_BYTES)[:HEAD_BYTES]
        return parse_manifest(BytesIO(source.read(MANIFEST_BYTES_MAX + 1))) if is_ours else None


def _make_input(url: str, info: Info) -> InputFile:
    name, identity = path_of_url(url), identity_of(info)
    return InputFile(name, identity, url) if identity else stream_input(name, url)
