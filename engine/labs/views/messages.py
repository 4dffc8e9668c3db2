"""Messages between servers, clients and the view service."""

# No postponed annotations here: the codec reads the types, and would have to compile text.
from engine.deprecation import keep_old_names
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.wire.codec import register_message

NO_SERVER = ""
PING_INTERVAL: Nanos = SECOND // 10


@register_message(96)
class View(Record):
    """Response to every request: the current view.

    Members are named by their address, and belong to the view with one incarnation: a server that
    was restarted is no longer a member. `request_id` is that of the request.
    """

    request_id: int
    number: int
    primary: str
    primary_incarnation: int
    backup: str
    backup_incarnation: int


@register_message(97)
class Ping(Record):
    """Ping of a server, sent every interval. `request_id` grows with every ping, also over
    restarts.

    `incarnation` distinguishes a restarted server from the one before; `view_number` is the view
    that it acts on, 0 if there is none.
    """

    request_id: int
    server: str
    incarnation: int
    view_number: int


@register_message(98)
class GetView(Record):
    """Request for the current view, which does not offer the sender as a server."""

    request_id: int


keep_old_names(__name__)
