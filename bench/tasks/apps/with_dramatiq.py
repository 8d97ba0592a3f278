"""The application with Dramatiq, on the Redis at $BROKER. Dramatiq always acknowledges late."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.tasks.apps import WAIT_SECONDS

broker = RedisBroker(url=os.environ["BROKER"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["BACKEND"])))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def echo(number):
    return number


enqueue = echo.send


def result(handle):
    return handle.get_result(block=True, timeout=1000 * WAIT_SECONDS)


def run_many(numbers):
    sent = dramatiq.group([echo.message(number) for number in numbers]).run()
    return list(sent.get_results(block=True, timeout=1000 * WAIT_SECONDS))
