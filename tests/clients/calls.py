"""One request with each client, to a loopback port, with dummy credentials and no retries."""

from __future__ import annotations

import asyncio
import contextlib
import smtplib
import urllib.request

import aiohttp
import anthropic
import boto3
import botocore.config
import elasticsearch
import httpx
import httpx2
import openai
import opensearchpy
import pika
import pymongo
import redis
import requests
import slack_sdk
import stripe
import urllib3
import valkey
from azure.storage.blob import BlobClient
from google.auth.credentials import AnonymousCredentials
from google.cloud import storage
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.clients.services import HOST

DUMMY = "dummy"


def get_url(port: int) -> str:
    return f"http://{HOST}:{port}"


def call_aiohttp(port: int, seconds: float) -> None:
    async def request() -> None:
        timeout = aiohttp.ClientTimeout(total=seconds)
        async with aiohttp.ClientSession(timeout=timeout, raise_for_status=True) as session:
            response = await session.get(get_url(port))
            await response.read()

    asyncio.run(request())


def call_anthropic(port: int, seconds: float) -> None:
    options = {"api_key": DUMMY, "timeout": seconds, "max_retries": 0}
    with anthropic.Anthropic(base_url=get_url(port), **options) as client:
        client.models.list()


def call_azure_storage(port: int, seconds: float) -> None:
    options = {"retry_total": 0, "connection_timeout": seconds, "read_timeout": seconds}
    credential = {"account_name": DUMMY, "account_key": "ZHVtbXk="}
    url = f"{get_url(port)}/{DUMMY}"
    with BlobClient(url, "files", "a", credential=credential, **options) as client:
        client.get_blob_properties()


def call_boto3(port: int, seconds: float) -> None:
    config = botocore.config.Config(
        connect_timeout=seconds,
        read_timeout=seconds,
        retries={"total_max_attempts": 1},
        defaults_mode="legacy",  # "auto" would ask the metadata service for the region.
    )
    session = boto3.Session(DUMMY, DUMMY, region_name="us-east-1")
    client = session.client("s3", endpoint_url=get_url(port), config=config)
    with contextlib.closing(client):
        client.list_buckets()


def call_elasticsearch(port: int, seconds: float) -> None:
    options = {"request_timeout": seconds, "max_retries": 0, "meta_header": False}
    with elasticsearch.Elasticsearch(get_url(port), **options) as client:
        client.info()


def call_google_storage(port: int, seconds: float) -> None:
    options = {"api_endpoint": get_url(port)}
    client = storage.Client(DUMMY, AnonymousCredentials(), client_options=options)
    with contextlib.closing(client):
        list(client.list_buckets(timeout=seconds, retry=None))


def call_httpx(port: int, seconds: float) -> None:
    httpx.get(get_url(port), timeout=seconds).raise_for_status()


def call_httpx2(port: int, seconds: float) -> None:
    httpx2.get(get_url(port), timeout=seconds).raise_for_status()


def call_openai(port: int, seconds: float) -> None:
    options = {"api_key": DUMMY, "timeout": seconds, "max_retries": 0}
    with openai.OpenAI(base_url=get_url(port), **options) as client:
        client.models.list()


def call_openai_async(port: int, seconds: float) -> None:
    async def request() -> None:
        options = {"api_key": DUMMY, "timeout": seconds, "max_retries": 0}
        async with openai.AsyncOpenAI(base_url=get_url(port), **options) as client:
            await client.models.list()

    asyncio.run(request())


def call_opensearch(port: int, seconds: float) -> None:
    client = opensearchpy.OpenSearch(get_url(port), timeout=seconds, max_retries=0)
    with contextlib.closing(client):
        client.info()


def call_pika(port: int, seconds: float) -> None:
    credentials = pika.PlainCredentials(DUMMY, DUMMY)
    parameters = pika.ConnectionParameters(
        HOST, port, credentials=credentials, socket_timeout=seconds, stack_timeout=seconds
    )
    pika.BlockingConnection(parameters).close()


def call_pymongo(port: int, seconds: float) -> None:
    # It keeps looking for a server until this timeout, whatever the fault.
    options = {"serverSelectionTimeoutMS": 500, "connectTimeoutMS": seconds * 1000}
    with pymongo.MongoClient(HOST, port, directConnection=True, **options) as client:
        client.shop.orders.find_one()


def call_redis(port: int, seconds: float) -> None:
    with redis.Redis(HOST, port, socket_timeout=seconds, retry=Retry(NoBackoff(), 0)) as client:
        client.ping()


def call_requests(port: int, seconds: float) -> None:
    requests.get(get_url(port), timeout=seconds).raise_for_status()


def call_requests_with_retry(port: int, seconds: float) -> None:
    retry = urllib3.Retry(total=0, status_forcelist=[500])
    with requests.Session() as session:
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
        session.get(get_url(port), timeout=seconds)


def call_slack(port: int, seconds: float) -> None:
    slack_sdk.WebClient(DUMMY, get_url(port), timeout=seconds, retry_handlers=[]).api_test()


def call_smtplib(port: int, seconds: float) -> None:
    with contextlib.closing(smtplib.SMTP(local_hostname="localhost", timeout=seconds)) as client:
        # In this protocol the server speaks first, but the services wait for a request.
        client.sock = client._get_socket(HOST, port, seconds)
        client.noop()


def call_stripe(port: int, seconds: float) -> None:
    stripe.enable_telemetry = False
    with requests.Session() as session:
        client = stripe.StripeClient(
            DUMMY,
            base_addresses={"api": get_url(port)},
            max_network_retries=0,
            http_client=stripe.RequestsClient(timeout=seconds, session=session),
        )
        client.v1.customers.list()


def call_urllib(port: int, seconds: float) -> None:
    urllib.request.urlopen(get_url(port), timeout=seconds).close()


def call_urllib3(port: int, seconds: float) -> None:
    with urllib3.PoolManager(timeout=seconds, retries=0) as pool:
        pool.request("GET", get_url(port))


def call_valkey(port: int, seconds: float) -> None:
    with valkey.Valkey(HOST, port, socket_timeout=seconds) as client:
        client.ping()


HTTP_CALLS = (
    call_aiohttp,
    call_anthropic,
    call_azure_storage,
    call_boto3,
    call_elasticsearch,
    call_google_storage,
    call_httpx,
    call_httpx2,
    call_openai,
    call_openai_async,
    call_opensearch,
    call_requests,
    call_requests_with_retry,
    call_slack,
    call_stripe,
    call_urllib,
)
"""The calls that raise an exception for an error response."""
CALLS = (*HTTP_CALLS, call_pika, call_pymongo, call_redis, call_smtplib, call_urllib3, call_valkey)
