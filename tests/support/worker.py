"""A real worker in a thread, for the tests of what an operator sees and does."""

import asyncio
import threading

import nats
from mnc_client import work
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until


class RunningWorker:
    """Handles `users` within a `with` block, and fails at documents with the field `poison`."""

    def __init__(self, deployment, name="mailer", *, collection="users", handler_s=0, **options):
        self.handled = []
        self._url, self._stream = deployment.nats_url, deployment.stream
        self._name, self._collection, self._handler_s = name, collection, handler_s
        self._options = {"retry_delay_s": 0.02, "ack_wait_s": 5} | options
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def __enter__(self):
        self._thread.start()
        try:
            wait_until(self._is_reading, timeout_s=60, what="the worker")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self._thread.join()

    def wait_for(self, ids):
        wait_until(
            lambda: all(it in self.handled for it in ids), timeout_s=60, what="the worker's changes"
        )

    def _is_reading(self):
        info = ask_jetstream(self._url, f"CONSUMER.INFO.{self._stream}.{self._name}", None)
        return self.handled or info.get("num_waiting")

    async def _handle(self, change):
        if "poison" in (change.document or ()):
            raise ValueError("poison")
        await asyncio.sleep(self._handler_s)
        self.handled.append(change.id)

    async def _run(self):
        stop = asyncio.Event()
        waiting = asyncio.create_task(asyncio.to_thread(self._stopping.wait))
        waiting.add_done_callback(lambda _: stop.set())
        async with await nats.connect(self._url) as client:
            names = self._stream, self._collection, self._name
            await work(client.jetstream(), *names, self._handle, stop=stop, **self._options)
