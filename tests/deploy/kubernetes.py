"""A Kubernetes API server with the controllers that create pods. The pods never run."""

import copy
import json
import os
import shutil
from contextlib import ExitStack, contextmanager

import pytest
import trustme
from tests.deploy.checkout import output_of
from tests.deploy.manifests import the
from tests.support.missing import require_program

from mnc.commands.embedded.servers import ServerProcess, free_port

_START_TIMEOUT_S = 120.0

_CONFIG = """
clusters:
  - {{name: test, cluster: {{server: "https://127.0.0.1:{port}", insecure-skip-tls-verify: true}}}}
users: [{{name: test, user: {{token: {token}}}}}]
contexts: [{{name: test, context: {{cluster: test, user: test}}}}]
current-context: test
"""

_OPTIONS = {
    "etcd": """
        --data-dir={folder}/etcd --unsafe-no-fsync --listen-peer-urls=http://127.0.0.1:0
        --listen-client-urls={store} --advertise-client-urls={store}""",
    "kube-apiserver": """
        --etcd-servers={store} --bind-address=127.0.0.1 --secure-port={port} --cert-dir={folder}
        --token-auth-file={folder}/tokens --service-account-issuer=https://kubernetes.test
        --service-account-key-file={folder}/key --service-account-signing-key-file={folder}/key
        --service-cluster-ip-range=10.0.0.0/24""",
    "kube-controller-manager": """
        --kubeconfig={folder}/config --service-account-private-key-file={folder}/key
        --controllers=serviceaccount,statefulset,deployment,replicaset
        --leader-elect=false --secure-port=0""",
}


@contextmanager
def serve_kubernetes(folder):
    """Run Kubernetes for `kubectl` and `helm`; skip the test if it isn't installed."""
    require_program("kube-apiserver")
    port, token = free_port(), os.urandom(16).hex()
    places = {"folder": folder, "port": port, "store": f"http://127.0.0.1:{free_port()}"}
    (folder / "config").write_text(_CONFIG.format(port=port, token=token))
    (folder / "tokens").write_text(f"{token},test,test,system:masters\n")
    trustme.CA().private_key_pem.write_to_path(folder / "key")
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", f"{folder}/config")
        for name, options in _OPTIONS.items():
            command = [shutil.which(name), *(word.format(**places) for word in options.split())]
            server = ServerProcess(name, command, port=port, data_dir=folder)
            stack.callback(server.kill)
            if name == "kube-apiserver":
                server.wait_until(_is_ready, timeout_s=_START_TIMEOUT_S)
        yield


def create_restricted_namespace(name):
    """Create a namespace that enforces the restricted standard, and return its option."""
    namespace = copy.deepcopy(the("infra", "Namespace"))
    namespace["metadata"]["name"] = name
    output_of("kubectl", "apply", "--filename=-", text=json.dumps(namespace))
    return f"--namespace={name}"


def define_operator_resources():
    """Define the Prometheus operator's kinds. Unlike the real ones, these accept any spec."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definitions = [
        {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{kind.lower()}s.monitoring.coreos.com"},
            "spec": {
                "group": "monitoring.coreos.com",
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            },
        }
        for kind in ("ServiceMonitor", "PodMonitor", "PrometheusRule")
    ]
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": definitions})
    output_of("kubectl", "apply", "--filename=-", text=text)
    output_of("kubectl", "wait", "--for=condition=Established", "--filename=-", text=text)


def listed(kinds, *options):
    """Return the resources that `kubectl get` lists."""
    return json.loads(output_of("kubectl", "get", kinds, *options, "--output=json"))["items"]


def _is_ready():
    try:
        return output_of("kubectl", "get", "--raw=/readyz") == "ok"
    except AssertionError:
        return False
