"""Finds the files of INPUTs that are URLs: single files, folders and patterns."""

from __future__ import annotations

import glob
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from io import BytesIO
from typing import Any
from urllib.parse import urlsplit

from engine.errors import EngineError, NotFoundError, UsageError
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.folder_rules import FolderRules, describe_unfinished, is_written_by_job
from engine.mapreduce.inputs.input_files import (
    HEAD_BYTES,
    InputFile,
    is_hidden_match,
    order_outputs,
    public_name,
    stream_input,
    warn_of_outputs,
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
    is_s3,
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
from engine.waiting import pause

DEPTH_MAX = 32
"""Maximum depth of nested index pages that are followed. It ends the search if links form a cycle
in which each page has a new URL."""
_HADOOP_FOLDER = "_$folder$"


class RemoteFinder:
    """Finds the files that the URLs among a job's INPUTs name.

    `on_output` is called with each folder that is the output of another job, and with its manifest.
    `on_unfinished` is called with each such folder that has no files yet. `paths` has the patterns
    of `--include` and `--exclude`.
    """

    def __init__(
        self,
        warn: Callable[[str], None],
        on_output: Callable[[str, dict[str, Any]], None],
        on_unfinished: Callable[[str], None],
        paths: PathFilter | None = None,
    ) -> None:
        self._paths = paths
        self._warn, self._on_output, self._on_unfinished = warn, on_output, on_unfinished
        self._rules = FolderRules(self._list_names, warn)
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
            self._warn_of_index(url, info)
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
        if page.doubt:
            self._warn(f"The index page {public_name(url)} may not give all files: {page.doubt}.")
        for path in (folder + entry for entry in page.entries):
            tree.add_name(path)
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
        if _is_index(info) or (is_bare and self._list_names(tree.root + path)):
            return None
        self._warn_of_index(url, info)
        return info

    def _warn_of_index(self, url: str, info: Info) -> None:
        """Warn if a URL that ends with a slash is read as a file, since it may be the listing of a
        folder. That is no error, because it may also be the response of an API."""
        if _has_slash(info) and info["media_type"].endswith(("html", "json", "xml", "javascript")):
            advice = "put * after its slash" if info["is_page"] else "name its files"
            self._warn(
                f"{public_name(url)} was taken for a file ({info['media_type']}), but may be the "
                f"index of a folder; to read that folder, {advice}."
            )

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
        elif is_s3(url) or not info["size"]:
            with suppress(NotFoundError):
                _walk_store(tree, "")
            if tree.files and not info["size"]:
                return tree
        if tree.files:
            self._warn(f"{public_name(url)} was read as a file; add a slash to read the folder.")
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
        manifests = dict(self._read_manifests(tree, list(depths)))
        paths = order_outputs(depths, manifests)
        names = {
            _folders_of(path)[-1]: path_of_url(tree.root + path).rpartition("/")[0]
            for path in manifests
        }
        below = (_folders_of(path)[depths[path] + 1 :] for path in (paths if names else ()))
        outputs = (next(filter(None, map(names.get, folders)), "") for folders in below)
        warn_of_outputs(dict.fromkeys(outputs), self._warn)
        for folder in tree.unfinished_outputs():
            if not paths and not tree.has_left_out:
                raise NotFoundError(describe_unfinished(folder))
            self._on_unfinished(public_name(folder))
        if not paths and not tree.has_left_out:
            what = "no file matches this pattern" if tree.pattern else "no files in it to read"
            raise NotFoundError(f"{public_name(url)}: {what}.")
        return [_make_input(tree.root + path + self._query, tree.files[path]) for path in paths]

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
                        self._on_output(public_name(url).rstrip("/"), manifest)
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
        folder = ""
        for name in path.rstrip("/").split("/"):
            self.names[folder][self._decode(name)] = None
            folder += f"{name}/"

    def match(self, path: str) -> int | None:
        """Return None if the job does not read the file at `path`. Otherwise return how many
        leading components of the path the input's glob pattern matches: fewer than all if it
        matches a folder above the file, and 0 if there is no pattern."""
        if is_hidden_match(name := self._decode(path), self.pattern):
            return None
        parts = name.split("/")
        found = (end for end in range(1, len(parts) + 1) if self._matches("/".join(parts[:end])))
        depth = next(found, None) if self.pattern else 0
        if depth is None or not self._paths or self._paths.admits(path_of_url(self.root + path)):
            return depth
        self.has_left_out = True
        return None

    def may_contain(self, folder: str) -> bool:
        """Return whether a folder may hold files that the job reads, judging by the glob pattern
        and by `--exclude`. `folder` must not end with a slash."""
        name = self._decode(folder)
        fits = all(level(part) for level, part in zip(self.levels, name.split("/"), strict=False))
        if not fits or is_hidden_match(name, self.pattern):
            return False
        if self._paths and self._paths.folder(path_of_url(self.root + folder)).is_excluded:
            self.has_left_out = True
            return False
        return True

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
        tree.add_name(folder + path)
        if info["type"] == "directory" and tree.may_contain(folder + path):
            _walk_store(tree, f"{folder}{path}/")
    for path, info in entries:
        is_marker = f"{folder}{path}/" in tree.names or path.endswith(_HADOOP_FOLDER)
        if info["type"] != "directory" and path[-1] != "/" and (info.get("size") or not is_marker):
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
