"""Decoding of input files into text: `unpacking` opens `archives` and calls `decompression`, and
`text_encodings` converts to UTF-8."""
