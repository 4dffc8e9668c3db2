"""Subclasses of `Link` that mark clients whose keys have a limited role. `engine.replica.rights`
defines what each role may do."""

from __future__ import annotations

from engine.sansio import Link

READER, CLIENT = "reader", "client"
READ_ONLY_KEY = "this key has the role reader, so it may only read"
"""Message with which a server refuses a read-only key any request but a read. Clients compare
this text, so it must not change."""


class ReaderLink(Link):
    """Link of a client whose key has the role `reader`, and so may only read. Its messages are
    decoded one by one, never passed on in a `RequestBatch`."""

    __slots__ = ()


class ClientLink(Link):
    """Link of a client whose key has the role `client`."""

    __slots__ = ()


LINK_CLASSES: dict[str, type[Link]] = {READER: ReaderLink, CLIENT: ClientLink}
"""The subclass of `Link` for each limited role of a key. Clients with another role, with a token or
without authentication get a plain `Link`."""
