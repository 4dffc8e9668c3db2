"""Times keep the zones of pytz and dateutil, or are refused."""

from datetime import datetime, time, timedelta, tzinfo
from zoneinfo import ZoneInfo

import pytest
from support import import_or_skip

from engine.replicated.time_zones import zone_named
from engine.replicated.values import UnsupportedValue, ValueCodec

pytz, tz = import_or_skip("pytz", "test-extras"), import_or_skip("dateutil.tz", "test-extras")
codec = ValueCodec(__name__)

TIMES = [
    *[pytz.timezone("Europe/Berlin").localize(datetime(2030, month, 1)) for month in (1, 7)],
    *[
        datetime(2030, 1, 1, tzinfo=pytz.timezone(key))
        for key in ("UTC", "Asia/Tokyo", "Etc/GMT+3")
    ],
    datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=tz.gettz("Europe/Berlin")),
    *[time(1, tzinfo=tz.tzoffset(name, 90)) for name in ("a b", None)],
    *[time(1, tzinfo=zone) for zone in (tz.UTC, pytz.FixedOffset(-90))],
    *[time(9, tzinfo=find("Europe/Berlin")) for find in (tz.gettz, pytz.timezone)],
]


@pytest.mark.parametrize("value", TIMES, ids=repr)
def test_time_keeps_its_zone(value):
    for copy in (codec.unpack(codec.pack(value), True), codec.load(codec.save([value] * 2))[0]):
        assert (repr(copy), copy.tzinfo, copy.tzname()) == (
            repr(value),
            value.tzinfo,
            value.tzname(),
        )


def test_time_follows_the_rules_of_its_zone():
    winter = codec.unpack(codec.pack(datetime(2030, 1, 1, tzinfo=tz.gettz("Europe/Berlin"))))
    assert (winter + timedelta(days=180)).utcoffset() == timedelta(hours=2)


def test_subclass_of_zoneinfo_is_sent_by_its_key():
    zone = type("Zone", (ZoneInfo,), {})("Europe/Berlin")
    copy = codec.unpack(codec.pack(datetime(2030, 1, 1, tzinfo=zone)))
    assert copy.tzinfo is ZoneInfo("Europe/Berlin")


class India(tzinfo):
    def utcoffset(self, moment):
        return timedelta(minutes=330)

    def __repr__(self):
        return "India()"


@pytest.mark.parametrize(
    "value",
    [
        datetime(2030, 1, 1, tzinfo=India()),
        *[datetime(2030, 1, 1, tzinfo=zone) for zone in (tz.tzlocal(), tz.tzstr("EST5EDT"))],
    ],
    ids=repr,
)
def test_time_in_another_zone_is_refused(value):
    for encode in (codec.pack, codec.save):
        with pytest.raises(UnsupportedValue, match=r"has no name \(use a zoneinfo"):
            encode(value)


@pytest.mark.parametrize("key", ["{}", "../{}", "No/Where"])
def test_name_of_a_zone_is_no_path(tmp_path, key):
    with pytest.raises(LookupError):
        zone_named(f"dateutil {key.format(tmp_path)}")
