"""Commands that measure, inject faults and check histories: `bench`, `chaos`, `crash`, `verify`,
`sim` and `playground`."""
