"""Detection of changes in Python containers, without writing to their items."""

def identity_digest(containers: list[object]) -> int:
    """Return a 64-bit hash of the addresses of the objects that these containers hold directly.

    It changes if an item is added, removed or replaced, unless the new item has got the address of
    a freed one. Any object counts as a container of those that it refers to.
    """
