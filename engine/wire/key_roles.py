"""Links of clients whose keys have a limited role. `engine.replica.rights` has what they may do."""

from __future__ import annotations

from engine.sansio import Link

READER, CLIENT = "reader", "client"
READ_ONLY_KEY = "this key has the role reader, so it may only read"
"""Reason with which a server refuses other requests; clients of all releases compare it."""


class ReaderLink(Link):
    """Link of a key with the role `reader`. Its messages are never batched."""

    __slots__ = ()


class ClientLink(Link):
    """Link of a key with the role `client`."""

    __slots__ = ()


LINK_CLASSES: dict[str, type[Link]] = {READER: ReaderLink, CLIENT: ClientLink}
"""Classes of links by the role of their key; any other key, a token or none has a plain `Link`."""
