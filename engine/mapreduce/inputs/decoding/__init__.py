"""From the bytes of a file to its text: `unpacking` opens `archives` and undoes `compression`, and
`text_encodings` converts to UTF-8."""
