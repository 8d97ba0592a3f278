"""The application with Dramatiq, on the Redis at $BROKER. Dramatiq always acknowledges late."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.tasks.apps import WAIT_SECONDS
from bench.tasks.orders import Order

broker = RedisBroker(url=os.environ["BROKER"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["BACKEND"])))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def echo(order):
    return Order.model_validate(order).model_dump(mode="json")


def enqueue(order):
    return echo.send(order.model_dump(mode="json"))


def result(handle):
    return Order.model_validate(handle.get_result(block=True, timeout=1000 * WAIT_SECONDS))


def run_many(orders):
    sent = dramatiq.group([echo.message(order.model_dump(mode="json")) for order in orders]).run()
    return [*map(Order.model_validate, sent.get_results(block=True, timeout=1000 * WAIT_SECONDS))]
