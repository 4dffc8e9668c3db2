"""Model checker for Raft: visits every state that a three-node cluster can reach within bounds.

`python -m engine.testing.model_checker` runs it. It executes the production core for every step.
`node_state` turns a Raft core into an immutable value and back, `symmetry` merges states that
differ only in node names, `search` walks breadth first and checks the invariants, and `__main__`
has the bounds.
"""
