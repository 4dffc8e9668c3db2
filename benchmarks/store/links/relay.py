"""Write each packet of the tun device on stdin back to it after a delay: `relay.py SECONDS`."""

from __future__ import annotations

import os
import select
import sys
from collections import deque
from contextlib import suppress
from time import monotonic

TUN, PACKET_BYTES_MAX, PACKETS_PER_TURN = 0, 2048, 64


def main() -> None:
    delay = float(sys.argv[1])
    packets: deque[tuple[float, bytes]] = deque()
    os.set_blocking(TUN, False)
    print("ready", flush=True)
    while True:
        select.select([TUN], [], [], max(0, packets[0][0] - monotonic()) if packets else None)
        now = monotonic()
        with suppress(BlockingIOError):
            for _ in range(PACKETS_PER_TURN):
                packets.append((now + delay, os.read(TUN, PACKET_BYTES_MAX)))
        while packets and packets[0][0] <= now:
            os.write(TUN, packets.popleft()[1])


if __name__ == "__main__":
    main()
