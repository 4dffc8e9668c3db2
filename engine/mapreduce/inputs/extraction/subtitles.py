"""The text of subtitles: SRT, WebVTT and SubStation Alpha."""

from __future__ import annotations

import html
import re
from itertools import groupby

from pysubs2 import SSAFile

from engine.mapreduce.inputs.extraction import charsets
from engine.mapreduce.inputs.extraction.kinds import Refusal

_word_time = re.compile(r"<[\d:]+\.\d+>")
_less_than = re.compile(r"<(?= +(?!/|[ibus] *>))")
_reading = re.compile(r"<rt>[^<]*")


def subtitle_text(data: bytes, option: str) -> str:
    """Return the text of a subtitle file, line by line. No blank line separates two cues, because a
    sentence may continue in the next cue."""
    source = charsets.to_utf8(data, option).decode()
    source = re.sub(r"\r?\r\n|\r", "\n", source).strip()
    is_vtt, is_rolling = source.startswith("WEBVTT"), False
    if is_vtt:
        # The library would take the names of cues, comments and times of words for text.
        cues = (block for block in source.split("\n\n") if "-->" in block)
        source = "\n\n0\n".join(cue[cue.rfind("\n", 0, cue.find("-->")) + 1 :] for cue in cues)
        source, is_rolling = _word_time.sub("", _reading.sub("", source)), "><c>" in source
    is_ass = re.search(r"(?im)^\[(?:script info|events)\]", source)
    if source and not is_ass:
        # The library would take "< b" for a tag. It also drops a number at the end of each cue,
        # as the number of the next cue, so the last cue gets one to spare.
        source = _less_than.sub("&lt;", source) + "\n\n0"
    if is_vtt:
        format_name = "vtt"
    elif is_ass:
        format_name = "ass"
    else:
        format_name = "srt"
    events = SSAFile.from_string(source, format_name)
    if source and not events and not is_ass:
        raise Refusal("not in a known format of subtitles")
    texts = (event.plaintext for event in events if event.is_text)
    lines = list(filter(None, (line.strip() for text in texts for line in text.split("\n"))))
    if is_rolling:  # automatic captions show each line again above the next
        lines = [line for line, _ in groupby(lines)]
    return html.unescape("\n".join(lines))
