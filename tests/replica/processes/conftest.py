"""The replicas of these tests are forked, unless they can lose power."""

from module_keeper import keeper_of_module

__all__ = ["keeper_of_module"]
