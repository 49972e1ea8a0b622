"""Every secret that Vault has acknowledged must be readable after Vault restarts.

Vault caches its keyring and its data without watching them, so it must be stopped for a rollback.
"""

import http.client
import itertools
import json
import threading
from contextlib import closing, suppress

from harness import Process, Program, free_port, until

PREFIX = "/vault/"


class VaultError(Exception):
    pass


class Vault(Program):
    name = "vault"

    def start(self):
        self.port = free_port()
        self.token = ""
        self.numbers = itertools.count()
        self.acknowledged = []
        # Held to keep the probe from writing secrets.
        self.writing = threading.Lock()

        config = self.dir / "vault.hcl"
        config.write_text(f"""
            storage "etcd" {{
              address       = "{",".join(self.cluster.client_urls)}"
              path          = "{PREFIX}"
              tls_ca_file   = "{self.cacert}"
              tls_cert_file = "{self.cert}"
              tls_key_file  = "{self.key}"
            }}
            listener "tcp" {{
              address     = "127.0.0.1:{self.port}"
              tls_disable = true
            }}
            disable_mlock = true
        """)
        self.process = Process(self.dir / "vault.log", "vault", "server", "-config", config)

        until("Vault starts", lambda: self.request("GET", "sys/init"))
        secrets = self.request("POST", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self.unseal_key, self.token = secrets["keys"][0], secrets["root_token"]
        self.unseal()
        self.request("POST", "sys/mounts/secret", {"type": "kv"})
        self.write_secret()
        self.write_secret()

    def request(self, method, path, body=None):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request(method, f"/v1/{path}", body and json.dumps(body), {"X-Vault-Token": self.token})
            response = connection.getresponse()
            text = response.read()
        if response.status >= 300:
            raise VaultError(response.status, path, text)
        return json.loads(text or "null")

    def unseal(self):
        until("Vault is unsealed", lambda: not self.request("POST", "sys/unseal", {"key": self.unseal_key})["sealed"])

    def write_secret(self):
        number = next(self.numbers)
        self.request("POST", f"secret/{number}", {"value": f"secret {number}"})
        self.acknowledged.append(number)

    def probe(self):
        # A write may fail while a member fails. It is then simply not acknowledged.
        with self.writing, suppress(VaultError):
            self.write_secret()

    def check(self):
        # If a rollback reverted the new keyring, the following secrets could not be decrypted later.
        self.request("POST", "sys/rotate")
        self.write_secret()

    def check_secrets(self):
        for number in self.acknowledged:
            assert self.request("GET", f"secret/{number}")["data"] == {"value": f"secret {number}"}

    def roll_back_bad_change(self, meanwhile):
        # The rollback is meant to delete whatever is written after the point.
        with self.writing:
            self.cluster.command("rollback", "point", "create", self.name)
            self.request("POST", "sys/rotate")
            self.request("POST", f"secret/{self.acknowledged[0]}", {"value": "wrong"})
            self.request("DELETE", f"secret/{self.acknowledged[-1]}")
            meanwhile()

            unscoped = self.cluster.try_command("rollback", "to", self.name)
            assert unscoped.returncode == 2 and "--prefix" in unscoped.stderr, unscoped

            self.process.stop()
            self.cluster.roll_back(self.name, PREFIX)
            self.process.start()
            self.unseal()
            self.check_secrets()

    def finish(self):
        with self.writing:
            self.process.stop()
            self.process.start()
            self.unseal()
            self.check_secrets()
        print(f"   Vault has all {len(self.acknowledged)} acknowledged secrets")
