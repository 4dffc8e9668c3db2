"""Messages between servers, clients and the view service."""

# No postponed annotations here: the codec reads the types, and would have to compile text.
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.wire.codec import register_message

NO_SERVER = ""
PING_INTERVAL: Nanos = SECOND // 10


@register_message(96)
class View(Record):
    """The current view, which is the view service's response to every request.

    Primary and backup are identified by address and incarnation, so a server that was restarted is
    no longer a member. `request_id` repeats that of the request.
    """

    request_id: int
    number: int
    primary: str
    primary_incarnation: int
    backup: str
    backup_incarnation: int


@register_message(97)
class Ping(Record):
    """Heartbeat that a server sends to the view service at every ping interval.

    `request_id` increases with every ping, even across restarts. `incarnation` distinguishes a
    restarted server from its predecessor. `view_number` is the view that the server acts on, or 0
    if there is none.
    """

    request_id: int
    server: str
    incarnation: int
    view_number: int


@register_message(98)
class GetView(Record):
    """Request for the current view. Unlike a `Ping`, it does not register the sender as a
    server."""

    request_id: int
