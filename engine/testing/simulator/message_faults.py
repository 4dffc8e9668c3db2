"""Faults of the messages on a link, for real links as well as simulated ones.

A link has two directions: requests are sent by the dialer, replies by the listener. For each
message a list of delays is drawn, one for each copy that is delivered; an empty list means that the
message is lost. Different delays reorder messages.

The functions are pure: the random generator is a parameter, so equal generators give equal faults.
A fault with probability 0 draws no random number.
"""

from __future__ import annotations

from random import Random

from engine.record import Record
from engine.sansio import Nanos
from engine.testing.simulator.event_queue import MILLISECOND

DelayRange = tuple[Nanos, Nanos]
Delays = tuple[Nanos, ...]


class MessageFaults(Record):
    """Fault rates per message (0 to 1), and delays drawn uniformly from (low, high)."""

    request_loss: float = 0.0
    reply_loss: float = 0.0
    request_duplicate: float = 0.0
    """Probability that a request that is not lost is delivered twice."""
    reply_duplicate: float = 0.0
    request_delay: DelayRange = (0, 0)
    reply_delay: DelayRange = (0, 0)
    hold_probability: float = 0.0
    """Probability that a reply (each copy) is held long enough for many others to overtake it."""
    hold: DelayRange = (0, 0)
    """Parameters (least, spread) of a held reply's extra delay, which is least + uniform(0,
    uniform(0, spread)). So most of these delays are short, and a few are long."""

    def request_delays(self, rng: Random) -> Delays:
        """Draw the delays of the next request's copies."""
        if _chance(rng, self.request_loss):
            return ()
        copies = 2 if _chance(rng, self.request_duplicate) else 1
        return tuple([_uniform(rng, self.request_delay) for _ in range(copies)])

    def reply_delays(self, rng: Random) -> Delays:
        """Draw the delays of the next reply's copies."""
        if _chance(rng, self.reply_loss):
            return ()
        copies = 2 if _chance(rng, self.reply_duplicate) else 1
        return tuple(
            [_uniform(rng, self.reply_delay) + self._hold_delay(rng) for _ in range(copies)]
        )

    def with_reordering(self) -> MessageFaults:
        """Return these faults with replies held as in labrpc's long reordering.

        With probability 2/3 (600 of 900) a reply is held for 200 + rand(0..rand(0..1999)) ms.
        """
        return self._replace(hold_probability=2 / 3, hold=(200 * MILLISECOND, 1999 * MILLISECOND))

    def _hold_delay(self, rng: Random) -> Nanos:
        if not _chance(rng, self.hold_probability):
            return 0
        least, spread = self.hold
        return least + rng.randint(0, rng.randint(0, spread))


def _chance(rng: Random, probability: float) -> bool:
    return probability > 0 and rng.random() < probability


def _uniform(rng: Random, delays: DelayRange) -> Nanos:
    low, high = delays
    return low if low == high else rng.randint(low, high)


NO_FAULTS = MessageFaults()
"""Faults of a perfect link."""

LABRPC_UNRELIABLE = MessageFaults(
    request_loss=0.1, reply_loss=0.1, request_delay=(0, 26 * MILLISECOND)
)
"""Unreliable network of MIT's labrpc (2021): a request waits 0 to 26 ms, and 100 of 1000 requests
and 100 of 1000 replies are lost. There the caller is notified of a loss; here it is not."""

LABRPC_REORDERING = LABRPC_UNRELIABLE.with_reordering()
"""The unreliable network of MIT's labrpc with long reordering: in addition to the losses, two of
three replies are 0.2 to 2.2 s late."""

LABS_2012 = MessageFaults(request_loss=0.1, reply_loss=0.2)
"""Unreliable servers of MIT's labs of 2012: 100 of 1000 requests are dropped unread, and of the
executed ones 200 of 1000 replies are dropped: 10 % and 18 % of all calls."""
