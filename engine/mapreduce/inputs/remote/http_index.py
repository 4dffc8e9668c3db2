"""Reads the HTML index pages of HTTP servers, so that a URL can be used as a folder."""

from __future__ import annotations

import codecs
import re
from contextlib import closing, suppress
from html.parser import HTMLParser
from urllib.parse import urljoin, urlsplit

from engine.bounded_input import over_limit
from engine.errors import NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.inputs.remote.http_replies import Reply, http_info
from engine.mapreduce.inputs.remote.url_names import decode_names
from engine.record import Record

PAGE_BYTES_MAX = 256 << 20


class IndexPage(Record):
    """The files and subfolders to which an HTML index page links. Links that lead outside its
    folder are left out."""

    url: str
    """URL of the page after redirects."""
    entries: list[str]
    """The linked paths, relative to the folder and still percent-encoded. The path of a subfolder
    may end with "/"."""
    with_query: list[str]
    """The paths to which the page links only with a query. Such links are not followed."""
    doubt: str
    """The reason why this index page may not list all files of its folder, for example that it
    continues on further pages. It is "" if there is no such reason."""


class _Links(HTMLParser):
    """Collects the targets of the links of a page."""

    def __init__(self) -> None:
        super().__init__()
        self.targets: list[str] = []
        self.base = ""
        self.has_next = self.has_end = False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        target = (found.get("href") or "").strip()
        if tag == "a":
            self.targets.append(target)
        elif tag == "base":
            self.base = self.base or target
        self.has_next |= "next" in (found.get("rel") or "").lower().split()

    def handle_endtag(self, tag: str) -> None:
        self.has_end |= tag == "html"


def read_index(url: str) -> IndexPage:
    """Download and parse the index page at the URL of a folder. Raises NotFoundError if it is not
    an HTML page."""
    links, size = _Links(), 0
    with closing(Reply(url)) as reply:
        if not reply.info["is_page"]:
            raise NotFoundError(f"{public_name(url)} has no index page in HTML; name its files.")
        make_decoder = codecs.getincrementaldecoder("utf-8")
        with suppress(LookupError):
            make_decoder = codecs.getincrementaldecoder(reply.info["charset"] or "utf-8")
        decoder = make_decoder("surrogateescape")
        for piece in reply.pieces():
            if (size := size + len(piece)) > PAGE_BYTES_MAX:
                problem = over_limit(f"The index page {public_name(url)}", None, PAGE_BYTES_MAX)
                raise UsageError(f"{problem}; name its files or subfolders.")
            links.feed(decoder.decode(piece))
    links.close()
    final = reply.info["url"]
    base, folders = urljoin(final, links.base), [_segments(final), _segments(url)]
    plain: dict[str, str] = {}
    with_query: list[str] = []
    for target in links.targets:
        with suppress(ValueError):  # no valid URL
            link = urljoin(base, target)
            if not (path := _below(_segments(link), folders)):
                links.has_next |= bool(re.search(r"[?&](page|marker|offset)=[^&0]", link))
            elif urlsplit(link).query and not path.endswith("/"):
                with_query.append(path)
            else:
                plain.setdefault(decode_names(path).rstrip("/"), path)
    doubt = ""
    is_moved = decode_names("/".join(folders[0])) != decode_names("/".join(folders[1]))
    if not reply.has_end and not links.has_end:
        doubt = "it has neither a length nor </html>, so it may be cut"
    elif links.has_next:
        doubt = "it has further pages"
    elif not plain and not with_query and (reply.info["ETag"] or is_moved):
        doubt = "it has no links to files, and seems to be a page of its own"
    elif (reply.info["ETag"] or reply.info["Last-Modified"]) and _is_index_file(final, size):
        doubt = "it is the folder's file index.html, and no listing by the server"
    with_query = [path for path in with_query if decode_names(path) not in plain]
    return IndexPage(final, list(plain.values()), with_query, doubt)


def _is_index_file(url: str, size: int) -> bool:
    """Return whether the folder at a URL has a file index.html of `size` bytes."""
    folder, mark, query = url.partition("?")
    with suppress(NotFoundError):
        return http_info(f"{folder.rstrip('/')}/index.html{mark}{query}")["size"] in (size, None)
    return False


def _segments(url: str) -> list[str]:
    """Split a URL into its host and the components of its path. The scheme is dropped, because
    links from behind a proxy may use http in place of https, or the reverse."""
    parts = urlsplit(url)
    server = re.sub(":(80|443)$", "", parts.netloc.rpartition("@")[2].lower())
    return [server, *(parts.path or "/").split("/")[1:]]


def _below(link: list[str], folders: list[list[str]]) -> str:
    """Return the path of a link relative to the first of the folders that contains it, or ""."""
    names = list(map(decode_names, link))
    for *folder, _ in folders:
        rest = names[len(folder) :]
        if names[: len(folder)] == list(map(decode_names, folder)) and not {".", ".."} & set(rest):
            return "/".join(link[len(folder) :]).lstrip("/")
    return ""
