"""Consumes a RabbitMQ queue. Nothing here publishes: the services do that in SQL, with atone_publish."""

import json
import logging
import os
import time
from collections.abc import Callable
from typing import Any, NoReturn

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.spec import Basic, BasicProperties

URL = os.environ.get("RABBITMQ_URL", "amqp://guest:guest@127.0.0.1:5672/%2f")


def consume(queue: str, handle: Callable[[str, Any], None]) -> NoReturn:
    """Calls `handle` with each message's id and payload. After any failure, the broker delivers the message again."""

    def receive(channel: BlockingChannel, delivery: Basic.Deliver, properties: BasicProperties, body: bytes) -> None:
        assert isinstance(properties.message_id, str) and delivery.delivery_tag is not None
        handle(properties.message_id, json.loads(body))
        channel.basic_ack(delivery.delivery_tag)

    while True:
        try:
            with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
                channel = connection.channel()
                channel.queue_declare(queue, durable=True)
                channel.basic_qos(prefetch_count=16)
                channel.basic_consume(queue, receive)
                channel.start_consuming()
        except Exception as error:
            logging.warning("cannot consume %s; will retry: %r", queue, error)
            time.sleep(0.2)
