"""asyncio's own event loop, for tests that use nats-py without `mnc`."""

import asyncio


def run_asyncio(main):
    """Run a coroutine without trio-asyncio, whose loop needs four times the CPU to read."""
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(main)
