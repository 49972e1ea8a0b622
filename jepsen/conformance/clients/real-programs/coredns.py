"""CoreDNS with its etcd plugin must answer every query, and must follow a rollback.

It loads its certificate only when it starts, or when it reloads its configuration.
"""

import json
import os

import dns.message
import dns.query
import dns.rcode

from harness import Process, Program, free_port, until

PREFIX = "/skydns/"
# Longer than the five seconds for which CoreDNS waits for its store.
QUERY_TIMEOUT = 10


class CoreDns(Program):
    name = "coredns"

    def start(self):
        self.port = free_port()
        corefile = self.dir / "Corefile"
        corefile.write_text(f"""
            example.test:{self.port} {{
                bind 127.0.0.1
                errors
                etcd {{
                    endpoint {" ".join(self.cluster.client_urls)}
                    tls {self.cert} {self.key} {self.cacert}
                }}
            }}
        """)
        process = Process(self.dir / "coredns.log", os.environ["COREDNS"], "-conf", corefile)
        # CoreDNS reloads in the background, so give it time before its old certificate is revoked.
        self.reload_command = f"kill -USR1 {process.child.pid} && sleep 3"

        self.set_address("stable", "192.0.2.1")
        until("CoreDNS answers", lambda: self.resolve("stable"))

    def set_address(self, host, address):
        self.cluster.command("put", f"{PREFIX}test/example/{host}", json.dumps({"host": address}))

    def resolve(self, host):
        query = dns.message.make_query(f"{host}.example.test", "A")
        response = dns.query.udp(query, "127.0.0.1", port=self.port, timeout=QUERY_TIMEOUT)
        assert response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN), dns.rcode.to_text(response.rcode())
        return [record.address for records in response.answer for record in records]

    def probe(self):
        assert self.resolve("stable") == ["192.0.2.1"]

    def check(self):
        host = f"host-{os.urandom(4).hex()}"
        self.set_address(host, "192.0.2.2")
        assert self.resolve(host) == ["192.0.2.2"]

    def roll_back_bad_change(self, meanwhile):
        self.set_address("web", "192.0.2.3")
        self.cluster.command("rollback", "point", "create", self.name)
        self.set_address("web", "192.0.2.66")
        self.set_address("debug", "192.0.2.66")
        assert self.resolve("web") == self.resolve("debug") == ["192.0.2.66"]
        meanwhile()

        assert self.cluster.roll_back(self.name, PREFIX) == 2
        assert (self.resolve("web"), self.resolve("debug")) == (["192.0.2.3"], [])
