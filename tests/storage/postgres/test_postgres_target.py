"""Connection strings: both of libpq's forms, and what becomes of each parameter."""

import socket

import pytest

from allsource import open_repository
from allsource.config.connection_string import parameters_of
from allsource.storage.model.errors import StorageFault, Unavailable
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.target import parse_target, with_schema
from tests.storage.postgres_proxies import Relay
from tests.storage.postgres_server import PostgresServer
from tests.storage.repository_contract import new


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://me:p%20%27%2B%23w@db:5433/shop",
        "postgresql+psycopg2://me:p%20'+%23w@db:5433/shop\n",
        "POSTGRES://me@db/?port=5433&dbname=shop&password=p+'%2B%23w",
        "postgresql://other@elsewhere:1/x?user=me&host=db&port=5433&database=shop&password=p%20'%2B%23w",
        r" host=db port = 5433 dbname='shop' user=me password='p \'+#w' options=''",
        r"host=db port=5433 dbname=shop user=me password=p\ '+#w",
    ],
)
def test_all_forms_give_the_same_parameters(text: str) -> None:
    wanted = {"host": "db", "port": "5433", "dbname": "shop", "user": "me", "password": "p '+#w"}
    assert parameters_of(text) == wanted
    moved = parse_target(with_schema(text, "a b"))
    assert (moved.parameters, moved.schema) == (wanted, "a b")


def test_each_host_has_its_port() -> None:
    assert parse_target("postgresql://a:1,[::1],%2Frun:3/x").servers == [
        ("a", "1"),
        ("::1", ""),
        ("/run", "3"),
    ]
    assert parse_target("host=a,b port=7").servers == [("a", "7"), ("b", "7")]


@pytest.mark.parametrize(
    ("parameters", "named"),
    [
        ("channel_binding=require", "channel_binding"),
        ("gssencmode=require", "gssencmode"),
        ("require_auth=scram-sha-256", "require_auth"),
        ("requirepeer=postgres", "requirepeer"),
        ("sslcrldir=/crl", "sslcrldir"),
        ("target_session_attrs=standby", "target_session_attrs"),
        ("connect_timeout=soon", "connect_timeout"),
        ("hostaddr=127.0.0.1 sslmode=verify-full", "hostaddr"),
        ("port=1,2", "ports"),
        ("port=hunter2", "port"),
        ("password=x hunter2", "key=value"),
    ],
)
def test_what_cannot_be_honoured_is_refused_by_name(parameters: str, named: str) -> None:
    with pytest.raises(StorageFault, match=named) as caught:
        parse_target(f"host=db password=hunter2 {parameters}")
    assert "hunter2" not in caught.value.message


async def test_libpq_parameters_take_effect(postgres_server: PostgresServer) -> None:
    with Relay(postgres_server) as relay:
        target = parse_target(
            f"host=ignored.invalid hostaddr=127.0.0.1 port={relay.port} user=postgres connect_timeout=60"
            " keepalives_idle=77 keepalives_interval=7 keepalives_count=2 tcp_user_timeout=9000"
            " application_name=shop options='-c work_mem=7MB -c search_path=other' sslmode=prefer sslsni=1"
            " channel_binding=prefer gssencmode=disable target_session_attrs=read-write sslcompression=0"
            r" client_encoding=LATIN1 load_balance_hosts=disable schema='it\'s\\'"
        )
        connection = await connect(target)
        names = ("application_name", "work_mem", "search_path", "client_encoding")
        shown = [await connection.fetchval(f"SHOW {name}") for name in names]
        assert shown == ["shop", "7MB", '"it\'s\\"', "UTF8"]
        sock = connection._transport.get_extra_info("socket")
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT)
        assert [sock.getsockopt(socket.IPPROTO_TCP, option) for option in options] == [77, 7, 2, 9000]
        await connection.close()


@pytest.mark.parametrize("parameter", ["ssl=true", "requiressl=1", "sslmode=require"])
async def test_required_encryption_is_never_dropped(
    postgres_server: PostgresServer, parameter: str
) -> None:
    with Relay(postgres_server) as relay, pytest.raises(Unavailable, match="SSL"):
        await connect(parse_target(f"host=127.0.0.1 port={relay.port} user=postgres {parameter}"))


async def test_an_unknown_parameter_is_named(postgres_server: PostgresServer) -> None:
    with pytest.raises(StorageFault, match="conect_timeout"):
        await connect(parse_target(f"{postgres_server.dsn}&conect_timeout=3"))


async def test_a_silent_first_host_does_not_use_up_the_time_of_the_second(
    postgres_server: PostgresServer,
) -> None:
    with Relay(None) as silent, Relay(postgres_server) as relay:
        address = (
            f"host=127.0.0.1,127.0.0.1 port={silent.port},{relay.port} user=postgres connect_timeout=1"
        )
        async with open_repository(f"{address} schema=second_host") as events:
            assert events.target.servers[0].port == str(relay.port)
            events.target.servers.reverse()
            events._engine._pool._acquire_timeout_s = 0.5
            assert (await events.append_to_stream("a", new())).first_position == 1
