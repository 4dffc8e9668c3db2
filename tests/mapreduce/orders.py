"""Input for the jobs of `processes/apps/everyday.py`."""

from __future__ import annotations

from pathlib import Path
from random import Random

JOBS = Path(__file__).parent / "processes/apps/everyday.py"


def write_orders(folder: Path, count: int = 12_000) -> list[tuple[int, str, float]]:
    """Write `orders.csv`, whose amounts have very different sizes, and `cities.csv`."""
    draw = Random(1)
    orders = [
        (number, f"city{number % 23}", draw.uniform(-1, 1) * 10 ** draw.randrange(-20, 20))
        for number in range(count)
    ]
    rows = "".join(f"{number},{city},{amount!r}\n" for number, city, amount in orders)
    (folder / "orders.csv").write_text(f"id,city,amount\n{rows}")
    cities = "".join(f"city{number},country{number % 3}\n" for number in range(23))
    (folder / "cities.csv").write_text(f"city,country\n{cities}")
    return orders


def files_of(folder: Path | str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}
