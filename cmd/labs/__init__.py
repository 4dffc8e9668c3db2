"""Commands of the teaching services in `engine.labs`: `lock`, `view`, `pb` and `disk`."""
