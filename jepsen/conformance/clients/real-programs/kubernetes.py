"""After a rollback of 2,000 objects, Kubernetes' access decisions and controllers must agree with the store.

All objects of a rollback have the same resource version. A client that resumes its watch after one of
them would skip the others, so it has to be told to list the objects again.
"""

import http.client
import json
import os
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from harness import Process, Program, free_port, until

PREFIX = "/registry/"
# The number of RoleBindings, and also of Deployments.
OBJECTS = 1000
TOKEN = "admin-token"

DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
CANARIES = "/apis/apps/v1/namespaces/default/deployments"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop"


def in_parallel(function, items):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(function, items))


def deployment(name):
    labels = {"app": name}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web:1"}]}}
    return {"metadata": {"name": name}, "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": pod}}


def role_binding(user):
    subject = {"kind": "User", "name": user}
    return {"metadata": {"name": user}, "subjects": [subject], "roleRef": {"kind": "Role", "name": "read-secrets"}}


def is_reconciled(deployment):
    return deployment["status"].get("observedGeneration") == deployment["metadata"]["generation"]


class ApiServer:
    def __init__(self, program, name, *options):
        self.name = name
        self.port = free_port()
        key = program.dir / "service-accounts.key"
        Process(
            program.dir / f"{name}.log", "kube-apiserver", *options,
            f"--etcd-servers={','.join(program.cluster.client_urls)}",
            f"--etcd-cafile={program.cacert}", f"--etcd-certfile={program.cert}", f"--etcd-keyfile={program.key}",
            "--bind-address=127.0.0.1", f"--secure-port={self.port}", f"--cert-dir={program.dir / name}",
            "--advertise-address=192.0.2.1", "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.9.0.0/24", "--authorization-mode=RBAC",
            f"--token-auth-file={program.dir / 'tokens.csv'}", "--service-account-issuer=https://example.test",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
        )
        self.tls = ssl._create_unverified_context()
        until(f"the API server {name} is ready", self.is_ready)

    @contextmanager
    def open(self, method, path, body=None):
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        with closing(http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=90)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            assert response.status < 300, (self.name, path, response.status, response.read())
            yield response

    def request(self, method, path, body=None):
        with self.open(method, path, body) as response:
            return json.load(response)

    def is_ready(self):
        with self.open("GET", "/readyz"):
            return True

    def may_read_secrets(self, user):
        access = {"namespace": "shop", "verb": "get", "resource": "secrets"}
        review = {"spec": {"user": user, "resourceAttributes": access}}
        return self.request("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)["status"]["allowed"]


class FragileInformer:
    """Follows a collection as client-go's informers do, over a connection that breaks after every event."""

    def __init__(self, server, path):
        self.server = server
        self.path = path
        until(f"{path} is listed", self.list)

    def list(self):
        collection = self.server.request("GET", self.path)
        self.names = {item["metadata"]["name"] for item in collection["items"]}
        self.version = collection["metadata"]["resourceVersion"]
        return True

    def count_after_next_event(self):
        with self.server.open("GET", f"{self.path}?watch=1&timeoutSeconds=2&resourceVersion={self.version}") as watch:
            line = watch.readline()

        event = json.loads(line) if line else None
        if event and event["type"] == "ERROR":
            self.list()
        elif event:
            metadata = event["object"]["metadata"]
            self.version = metadata["resourceVersion"]
            (self.names.discard if event["type"] == "DELETED" else self.names.add)(metadata["name"])
        return len(self.names)


class Kubernetes(Program):
    name = "kubernetes"

    def start(self):
        (self.dir / "tokens.csv").write_text(f"{TOKEN},admin,1,system:masters\n")
        key = self.dir / "service-accounts.key"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], capture_output=True, check=True)

        self.servers = [ApiServer(self, "cached"), ApiServer(self, "uncached", "--watch-cache=false")]
        self.controllers = self.start_controllers(self.servers[0])

    def start_controllers(self, server):
        url = f"https://127.0.0.1:{server.port}"
        kubeconfig = self.dir / "kubeconfig"
        kubeconfig.write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": {"server": url, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }))
        process = Process(
            self.dir / "controllers.log", "kube-controller-manager", f"--kubeconfig={kubeconfig}",
            "--controllers=deployment,replicaset", "--leader-elect=false", "--secure-port=0",
            "--kube-api-qps=500", "--kube-api-burst=500",
        )
        self.check()
        return process

    def check(self):
        # A Deployment that is created through one server is reconciled, and is visible on the other.
        for writer, reader in [self.servers, reversed(self.servers)]:
            name = f"canary-{os.urandom(4).hex()}"
            writer.request("POST", CANARIES, deployment(name))
            until(f"{name} is reconciled", lambda: is_reconciled(reader.request("GET", f"{CANARIES}/{name}")))

    def roll_back_bad_change(self, meanwhile):
        server = self.servers[0]
        self.users = [f"user-{number}" for number in range(OBJECTS)]
        rule = {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}

        # At the point `good`, the controllers have not seen the Deployments yet, so they must
        # reconcile each one after the rollback.
        self.controllers.stop()
        server.request("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        server.request("POST", f"{RBAC}/roles", {"metadata": {"name": "read-secrets"}, "rules": [rule]})
        in_parallel(lambda number: server.request("POST", DEPLOYMENTS, deployment(f"web-{number}")), range(OBJECTS))
        self.cluster.command("rollback", "point", "create", "good")

        server.request("DELETE", DEPLOYMENTS)
        in_parallel(lambda user: server.request("POST", f"{RBAC}/rolebindings", role_binding(user)), self.users)
        self.cluster.command("rollback", "point", "create", "bad")
        meanwhile()

        # The controllers go through the rollback once with each server.
        self.roll_back_with_controllers_on(self.servers[1])
        self.controllers.stop()
        self.cluster.roll_back("bad", PREFIX)
        self.roll_back_with_controllers_on(self.servers[0])

    def roll_back_with_controllers_on(self, server):
        self.wait_for_access(allowed=True)
        self.controllers = self.start_controllers(server)
        informers = [FragileInformer(each, f"{RBAC}/rolebindings") for each in self.servers]
        assert all(len(informer.names) == OBJECTS for informer in informers)

        assert self.cluster.roll_back("good", PREFIX) >= 2 * OBJECTS
        for informer in informers:
            what = f"a client of the API server {informer.server.name} sees that all RoleBindings are deleted"
            until(what, lambda: informer.count_after_next_event() == 0)
        self.wait_for_access(allowed=False)

        def reconciled():
            return sum(map(is_reconciled, server.request("GET", DEPLOYMENTS)["items"]))

        until("every Deployment is reconciled", lambda: reconciled() == OBJECTS)

    def wait_for_access(self, allowed):
        for server in self.servers:
            what = f"the API server {server.name} {'allows' if allowed else 'denies'} access for all users"
            until(what, lambda: set(in_parallel(server.may_read_secrets, self.users)) == {allowed})
