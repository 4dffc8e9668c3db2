"""`engine` with a leader that sends even a tiny snapshot in two chunks."""

import sys

from engine.raft import leader
from engine.raft.messages import WithChunk
from engine_cmd.main import main

leader.WithChunk = lambda message, size: WithChunk(message, min(size, message.size // 2 + 1))
sys.exit(main())
