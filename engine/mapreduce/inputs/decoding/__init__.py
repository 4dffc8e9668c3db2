"""Decoding of input files into text: `unpacking` opens `archives` and undoes `compression`, and
`text_encodings` converts to UTF-8."""
