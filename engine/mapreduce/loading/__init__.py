"""Loading a user's job in another process: its code, and the values that its program has set.

Start with `job_loader`.
"""
