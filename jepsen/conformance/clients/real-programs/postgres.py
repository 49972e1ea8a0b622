"""Patroni must keep exactly one PostgreSQL server writable, and must lose no acknowledged write."""

import itertools
import json
import os
import signal
import sys
from contextlib import suppress
from urllib.request import ProxyHandler, Request, build_opener

import psycopg

from harness import Process, Program, free_port, until

PREFIX = "/service/shop/"
# PostgreSQL refuses to run as root. In a user namespace, it has another ID but the same files.
AS_ORDINARY_USER = ["unshare", "--map-user=nobody", "--map-group=nogroup"] if os.geteuid() == 0 else []


class Patroni(Program):
    name = "patroni"

    def start(self):
        self.numbers = itertools.count()
        self.acknowledged = set()
        # The ports of PostgreSQL, and of Patroni's REST API, by the name of the instance.
        self.sql_ports = {name: free_port() for name in ["pg1", "pg2"]}
        self.api_ports = {name: free_port() for name in self.sql_ports}
        for name in self.sql_ports:
            self.start_instance(name)

        self.wait_for_synchronous_standby()
        self.query(self.primary(), "create table orders (number integer primary key)")

    def start_instance(self, name):
        sql_addr, api_addr = (f"127.0.0.1:{ports[name]}" for ports in [self.sql_ports, self.api_ports])
        config = self.dir / f"{name}.yml"
        config.write_text(json.dumps({
            "scope": "shop",
            "name": name,
            "etcd3": {
                "hosts": ",".join(self.cluster.client_addrs),
                "protocol": "https",
                "cacert": str(self.cacert),
                "cert": str(self.cert),
                "key": str(self.key),
            },
            "restapi": {"listen": api_addr, "connect_address": api_addr},
            "bootstrap": {"dcs": {"loop_wait": 2, "synchronous_mode": True, "synchronous_mode_strict": True}},
            "postgresql": {
                "listen": sql_addr,
                "connect_address": sql_addr,
                "data_dir": str(self.dir / name),
                "pgpass": str(self.dir / f"{name}.pgpass"),
                "parameters": {"unix_socket_directories": ""},
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
            },
        }))
        # Patroni stops its PostgreSQL server only if it is asked to terminate.
        command = [*AS_ORDINARY_USER, sys.executable, "-m", "patroni", config]
        Process(self.dir / f"{name}.log", *command, stop_signal=signal.SIGTERM)

    def query(self, name, statement):
        address = {"host": "127.0.0.1", "port": self.sql_ports[name], "user": "postgres", "connect_timeout": 10}
        with psycopg.connect(**address, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else None

    def call_api(self, method, path, body=None):
        url = f"http://127.0.0.1:{self.api_ports['pg1']}/{path}"
        request = Request(url, body and json.dumps(body).encode(), method=method)
        with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
            return response.read()

    def primaries(self):
        found = []
        for name in self.sql_ports:
            with suppress(psycopg.OperationalError):
                found += [name] if self.query(name, "select pg_is_in_recovery()") == [False] else []
        return found

    def primary(self):
        return until("there is a primary", self.primaries)[0]

    def wait_for_synchronous_standby(self):
        def roles():
            return {member["role"] for member in json.loads(self.call_api("GET", "cluster"))["members"]}

        until("there is a synchronous standby", lambda: roles() == {"leader", "sync_standby"})

    def insert(self, primary):
        number = next(self.numbers)
        self.query(primary, f"insert into orders values ({number})")
        self.acknowledged.add(number)

    def probe(self):
        primaries = self.primaries()
        assert len(primaries) <= 1, primaries
        # A write fails during a switchover. It is then simply not acknowledged.
        with suppress(psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction):
            for primary in primaries:
                self.insert(primary)

    def check(self):
        # A switchover shows that both instances can still read, write and watch their keys.
        self.wait_for_synchronous_standby()
        old = self.primary()
        self.call_api("POST", "switchover", {"leader": old})
        until("the standby is promoted", lambda: self.primaries() not in ([], [old]))
        self.wait_for_synchronous_standby()

        self.insert(self.primary())
        acknowledged = set(self.acknowledged)
        lost = acknowledged - set(self.query(self.primary(), "select number from orders"))
        assert not lost, lost

    def roll_back_bad_change(self, meanwhile):
        def wait_for_work_mem(value):
            def is_applied():
                return all(self.query(name, "show work_mem") == [value] for name in self.sql_ports)

            until(f"work_mem is {value}", is_applied)

        self.cluster.command("rollback", "point", "create", self.name)
        self.call_api("PATCH", "config", {"postgresql": {"parameters": {"work_mem": "64kB"}}})
        wait_for_work_mem("64kB")
        meanwhile()

        self.cluster.roll_back(self.name, PREFIX)
        wait_for_work_mem("4MB")

    def finish(self):
        print(f"   PostgreSQL has acknowledged {len(self.acknowledged)} writes")
