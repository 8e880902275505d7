"""Invalid values are refused with a clear message,
and every documented value changes the rendered objects.
"""

import json
from pathlib import Path
from typing import Any

import helm_python
import pytest
import yaml

from helm.tests.chart_under_test import BASE, BUNDLED, CHART, RELEASE, Chart, merged, pods

VOTERS = f"{RELEASE}-meshfold-voters"
DEV = {"dev": {"enabled": True}}


@pytest.fixture(scope="module")
def chart() -> Chart:
    """The chart."""
    return Chart()


def refused(chart: Chart, values: dict[str, Any]) -> str:
    """Return the message with which these values are refused."""
    with pytest.raises(helm_python.HelmError) as caught:
        chart.render(values)
    return str(caught.value)


REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"voters": {"replicas": 2}}, "'/voters/replicas': value must be one of 1, 3, 5, 7"),
    ({"voters": {"replicas": 4}}, "'/voters/replicas': value must be one of 1, 3, 5, 7"),
    ({"voters": {"replicas": 0}}, "'/voters/replicas': value must be one of 1, 3, 5, 7"),
    ({"voters": {"persistence": {"enabled": False}}}, "voters.persistence.enabled: without a volume"),
    ({"broker": {"auth": {"method": "none"}}}, "'/broker/auth/method': value must be one of"),
    ({"image": {"tag": "latest"}}, "image.tag: latest can change at any time"),
    ({"nats": {"image": {"tag": "latest"}}}, "nats.image.tag: set a version or a digest"),
    ({"nats": {"image": {"tag": ""}}}, "nats.image.tag: set a version or a digest"),
    ({"podSecurityContext": {"runAsUser": 0}}, "'/podSecurityContext/runAsUser': minimum"),
    (
        {"podSecurityContext": {"runAsNonRoot": False}},
        "'/podSecurityContext/runAsNonRoot': value must be true",
    ),
    ({"securityContext": {"runAsUser": 0}}, "'/securityContext/runAsUser': minimum"),
    ({"securityContext": {"privileged": True}}, "'/securityContext/privileged': value must be false"),
    (
        {"securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}},
        "'/securityContext/capabilities/add'",
    ),
    (
        {"securityContext": {"allowPrivilegeEscalation": True}},
        "'/securityContext/allowPrivilegeEscalation': value must be false",
    ),
    (
        {"extraVolumes": [{"name": "disk", "hostPath": {"path": "/"}}]},
        "extraVolumes: disk is a hostPath",
    ),
    ({"broker": {"auth": {"token": "s3cret"}}}, "'/broker/auth': additional properties 'token'"),
    ({"mesh": {"root": {"passphrase": "s3cret"}}}, "additional properties 'passphrase' not allowed"),
    ({"extraEnv": [{"name": "DB_PASSWORD", "value": "s3cret"}]}, "DB_PASSWORD looks like a secret"),
    ({"broker": {"url": "nats://me:s3cret@broker:4222"}}, "broker.url: the URL contains a login"),
    ({"voters": {"app": "kiln.control:app"}}, "'/voters/app': 'kiln.control:app' does not match pattern"),
    ({"extraVolumeMounts": [{"name": "join", "mountPath": "/x"}]}, "the volume join has a join token"),
    *(
        ({"workers": [{"name": "w", "gateway": {"connections": {"db": connection}}}]}, error)
        for connection, error in (
            (
                {"use": "postgres", "password": {"$file": "/etc/meshfold/secrets/db"}},
                "gateway.existingSecret",
            ),
            ({"use": "postgres", "password": "s3cret"}, "password"),
            ({"url": "postgresql://a@db/a"}, "use"),
        )
    ),
    ({"voters": {"replicas": "3"}}, "'/voters/replicas': value must be one of"),
    ({"health": {"port": "8080"}}, "'/health/port': got string, want integer"),
    ({"health": {"port": 80}}, "'/health/port': minimum: got 80, want 1,024"),
    ({"voter": {"replicas": 3}}, "additional properties 'voter' not allowed"),
    (
        {"workerDefaults": {"autoscale": {}}},
        "'/workerDefaults': additional properties 'autoscale' not allowed",
    ),
    ({"config": {"log_levle": "info"}}, "'/config': additional properties 'log_levle' not allowed"),
    ({"config": {"state_dir": "/elsewhere"}}, "'/config': additional properties 'state_dir' not allowed"),
    ({"networkPolicy": {"enabled": "yes"}}, "'/networkPolicy/enabled': got string, want boolean"),
    ({"otel": {"protocol": "http"}}, "'/otel/protocol': value must be one of"),
    ({"workerDefaults": {"app": "rm -rf"}}, "'/workerDefaults/app': 'rm -rf' does not match pattern"),
    ({"podDisruptionBudget": {"maxUnavailable": 2}}, "additional properties 'maxUnavailable'"),
    ({"mesh": {"name": "my mesh"}}, "'/mesh/name': 'my mesh' does not match pattern"),
    ({"mesh": {"name": "plant.one"}}, "'/mesh/name': 'plant.one' does not match pattern"),
    ({"mesh": {"name": "Plant"}}, "'/mesh/name': 'Plant' does not match pattern"),
    ({"mesh": {"name": "p" * 200}}, "'/mesh/name'"),
    ({"broker": {"url": ""}}, "broker.auth: the installed NATS servers accept only"),
    ({"workers": [{"name": "a"}, {"name": "a"}]}, "workers: the name a is taken"),
    ({"nats": {"replicas": 2}}, "'/nats/replicas': value must be one of 1, 3"),
    (BUNDLED | {"nats": {"extraConfig": "debug: true\ncluster { port: 1 }"}}, "can lose its store"),
    (merged(BUNDLED, {"broker": {"externalUrl": "nats://a:1"}}), "begin the URL with tls://"),
    (BUNDLED | {"nats": {"extraConfig": "debug: false; jetstream {max_file: 5GB}"}}, "can lose its store"),
    (BUNDLED | {"nats": {"extraConfig": "debug: false, 'JetStream': true"}}, "can lose its store"),
    (
        merged(BUNDLED, {"broker": {"externalUrl": "tls://a:1"}, "nats": {"tls": {"enabled": False}}}),
        "begin the URL with nats://",
    ),
    ({"workers": [{"name": "link-checker"}]}, "link-checker would get the permissions"),
    ({"workers": [{"name": "shop-ui"}, {"name": "shop"}]}, "shop-ui would get the roles of shop"),
    ({"workers": [{"name": "config"}]}, "workers: the name config is taken"),
    (merged(BUNDLED, {"broker": {"tls": {"existingSecret": "ca"}}}), "use nats.tls"),
    ({"gatewayFiles": {"a.toml": ""}}, "gatewayFiles: the files are applied with the rules"),
    ({"gatewayFiles": {"a/../../b": ""}, "rules": "#"}, "does not match pattern"),
    ({"links": {"invite": {"ships": {}}}}, "links: no worker runs them"),
    ({"links": {"join": {"harbour": {"token": "s3cret"}}}}, "additional properties 'token'"),
    ({"workers": [{"name": "a", "command": ["a"], "read": ["a/b/c"]}]}, "workers: a has a command"),
    ({"workers": [{"name": "nats"}]}, "workers: the name nats is taken"),
    ({"fullnameOverride": "a" * 36, "workers": [{"name": "b" * 16}]}, "has more than 52 characters"),
    ({"workers": [{"name": "a", "updateStrategy": {"type": "Recreate"}}]}, "workers: a is a StatefulSet"),
    ({"workers": [{"app": "reader"}]}, "missing property 'name'"),
    (
        {"broker": {"auth": {"method": "token", "existingSecret": ""}}},
        "broker.auth.existingSecret: the method token",
    ),
    (
        {"broker": {"tls": {"certKey": "tls.crt"}}},
        "broker.tls.keyKey: a client certificate needs its private key",
    ),
    ({"broker": {"url": "http://broker"}}, "'/broker/url': 'http://broker' does not match pattern"),
]


@pytest.mark.parametrize(("values", "says"), REFUSED)
def test_bad_values_are_refused_by_name(chart: Chart, values: dict[str, Any], says: str) -> None:
    message = refused(chart, values)
    assert says in message
    assert "s3cret" not in message


@pytest.mark.parametrize(
    "values",
    [
        {"broker": {"auth": {"method": "none", "existingSecret": ""}}},
        {"voters": {"persistence": {"enabled": False}}},
        {"image": {"tag": "latest"}},
        {"podSecurityContext": {"runAsNonRoot": False, "runAsUser": 0}},
        {"extraVolumes": [{"name": "disk", "hostPath": {"path": "/"}}]},
    ],
)
def test_who_says_that_he_tries_things_may(chart: Chart, values: dict[str, Any]) -> None:
    refused(chart, values)
    assert chart.render(merged(DEV, values))


def test_no_two_voters_share_a_node_and_one_at_a_time_is_evicted(chart: Chart) -> None:
    for strength in ("hard", "soft"):
        objects = chart.render({"voters": {"replicas": 5, "antiAffinity": strength}})
        spec = objects["StatefulSet", VOTERS]["spec"]["template"]
        rule = spec["spec"]["affinity"]["podAntiAffinity"]
        if strength == "hard":
            (term,) = rule["requiredDuringSchedulingIgnoredDuringExecution"]
        else:
            (weighted,) = rule["preferredDuringSchedulingIgnoredDuringExecution"]
            term = weighted["podAffinityTerm"]
        assert term["topologyKey"] == "kubernetes.io/hostname"
        assert term["labelSelector"]["matchLabels"].items() <= spec["metadata"]["labels"].items()
        assert objects["PodDisruptionBudget", VOTERS]["spec"]["maxUnavailable"] == 1


def test_the_network_policy_is_on_by_default_and_lets_in_the_health_port_alone(chart: Chart) -> None:
    policy = chart.render()["NetworkPolicy", f"{RELEASE}-meshfold"]["spec"]
    assert policy["policyTypes"] == ["Ingress"]
    (rule,) = policy["ingress"]
    assert rule["ports"] == [{"port": "http", "protocol": "TCP"}]
    assert rule["from"] == [{"podSelector": {}}]
    off = chart.render({"networkPolicy": {"enabled": False}})
    assert not any(kind == "NetworkPolicy" for kind, _ in off)


#: What has to be set so that a value can mean something.
STAGE: dict[str, Any] = {
    "workers": [{"name": "w"}],
    "workerDefaults": {"service": {"ports": [{"port": 80}]}},
    "otel": {"endpoint": "http://c:4318"},
    "metrics": {"serviceMonitor": {"enabled": True}},
    "broker": {"tls": {"existingSecret": "ca", "certKey": "tls.crt", "keyKey": "tls.key"}},
}
GATEWAY = {"workerDefaults": {"gateway": {"files": {"gateway.toml": ""}}}}
#: Another stage for those that mean nothing on that one.
STAGES: dict[str, dict[str, Any]] = {
    "broker.auth.credsKey": {"broker": {"auth": {"method": "creds"}}},
    "broker.auth.nkeyKey": {"broker": {"auth": {"method": "nkey"}}},
    "broker.auth.userKey": {"broker": {"auth": {"method": "user"}}},
    "broker.auth.passwordKey": {"broker": {"auth": {"method": "user"}}},
    "workerDefaults.autoscaling.minReplicas": {"workerDefaults": {"autoscaling": {"enabled": True}}},
    "workerDefaults.autoscaling.maxReplicas": {"workerDefaults": {"autoscaling": {"enabled": True}}},
    "workerDefaults.autoscaling.targetCPUUtilizationPercentage": {
        "workerDefaults": {"autoscaling": {"enabled": True}}
    },
    "workerDefaults.autoscaling.metrics": {"workerDefaults": {"autoscaling": {"enabled": True}}},
    "workerDefaults.api.insecure": {"workerDefaults": {"app": "api", "api": {"tlsSecret": "certificate"}}},
    "workerDefaults.gateway.allow": GATEWAY,
    "workerDefaults.gateway.connections": GATEWAY,
    "workerDefaults.gateway.existingSecret": GATEWAY,
    "gatewayFiles": {"rules": {"nodes": {}}},
    "links.invite": {"workers": [{"name": "link"}]},
    "links.join": {"workers": [{"name": "link"}]},
    "networkPolicy.egressTo": {"networkPolicy": {"restrictEgress": True}},
    "voters.persistence.enabled": DEV,
    "metrics.alerts.labels": {"metrics": {"alerts": {"enabled": True}}},
    "metrics.dashboard.labels": {"metrics": {"dashboard": {"enabled": True}}},
    # It allows what is refused otherwise, and the notes say so.
    "dev.enabled": {},
}
#: A value that is not the default, where the kind of the default does not give one.
OTHERS: dict[str, Any] = {
    "image.digest": "sha256:" + "b" * 64,
    "image.pullPolicy": "Always",
    "image.pullSecrets": ["pull"],
    "mesh.recoveryKeyHash": "a" * 64,
    "broker.url": "nats://other:4222",
    "broker.auth.method": "creds",
    "broker.externalUrl": "nats://other:4222",
    "nats.image.digest": "sha256:" + "b" * 64,
    "nats.image.pullPolicy": "Always",
    "nats.image.pullSecrets": ["pull"],
    "nats.replicas": 3,
    "links.invite": {"ships": {}},
    "links.join": {"harbour": {"existingSecret": "token"}},
    "nats.storageSize": "9Gi",
    "nats.syncInterval": "5s",
    "nats.service.type": "NodePort",
    "workers": [],
    "rules": {"nodes": {}},
    "workerDefaults.autoscaling.metrics": [{"type": "External"}],
    "workerDefaults.gateway.files": {"gateway.toml": ""},
    "workerDefaults.gateway.allow": {"http": ["erp:443"]},
    "workerDefaults.gateway.connections": {"broker": {"use": "mqtt", "url": "mqtt://broker"}},
    "workerDefaults.persistence.size": "9Gi",
    "workerDefaults.persistence.accessModes": ["ReadWriteOncePod"],
    "workerDefaults.persistence.retentionPolicy": {"whenScaled": "Delete"},
    "workerDefaults.image": {"tag": "2"},
    "workerDefaults.env": [{"name": "NOTE", "value": "x"}],
    "workerDefaults.service.ports": [],
    "workerDefaults.service.type": "NodePort",
    "otel.jaegerUrl": "http://jaeger:16686",
    "voters.replicas": 5,
    "voters.persistence.accessModes": ["ReadWriteOncePod"],
    "voters.persistence.size": "2Gi",
    "voters.antiAffinity": "hard",
    "workerDefaults.app": "kiln.control:app",
    "voters.app": "sampler",
    # On, on the stage.
    "metrics.serviceMonitor.enabled": False,
    "config": {"log_level": "debug"},
    "health.port": 9090,
    "otel.endpoint": "http://d:4318",
    "otel.protocol": "grpc",
    "otel.sampler": "always_on",
    "otel.samplerArg": "0.5",
    "metrics.serviceMonitor.interval": "10s",
    "metrics.serviceMonitor.scrapeTimeout": "5s",
    "podSecurityContext": {"runAsUser": 1234},
    "securityContext": {"runAsUser": 1234},
    "extraEnv": [{"name": "NOTE", "value": "x"}],
    "extraEnvFrom": [{"configMapRef": {"name": "x"}}],
    "extraVolumes": [{"name": "x", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "tmp", "mountPath": "/x"}],
    "extraContainers": [{"name": "x", "image": "y:1"}],
    "extraInitContainers": [{"name": "x", "image": "y:1"}],
    "extraObjects": ["kind: ConfigMap\napiVersion: v1\nmetadata: {name: x}\n"],
    "networkPolicy.ingressFrom": [{"podSelector": {"matchLabels": {"a": "b"}}}],
    "networkPolicy.egressTo": [{"ports": [{"port": 4222, "protocol": "TCP"}]}],
}


def described() -> dict[str, Any]:
    """Return the default of every value that has a description."""
    from tools import chart_values

    source = (CHART / "values.yaml").read_text()
    return {value.path: value.default for value in chart_values.described(source)}


def other(path: str, default: Any) -> Any:
    """Return a value that differs from the default."""
    if path in OTHERS:
        return OTHERS[path]
    last = path.rpartition(".")[2]
    if isinstance(default, bool):
        return not default
    if isinstance(default, int):
        return default + 1
    if last in ("tolerations",):
        return [{"key": "a", "operator": "Exists"}]
    if last == "topologySpreadConstraints":
        return [{"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}]
    if isinstance(default, list):
        return ["edge/host/memory"]
    if last == "resources":
        return {"limits": {"memory": "2Gi"}}
    if path.startswith("probes."):
        return {"failureThreshold": 7}
    if isinstance(default, dict):
        return {"a": "b"}
    return "other"


def nested(path: str, value: Any) -> dict[str, Any]:
    """Return the map that sets one value."""
    for key in reversed(path.split(".")):
        value = {key: value}
    return dict(value)


@pytest.mark.parametrize("path", described())
@pytest.mark.slow
def test_every_value_that_is_described_changes_what_is_rendered(chart: Chart, path: str) -> None:
    stage = BUNDLED if path.startswith("nats.") else merged(merged(BASE, STAGE), STAGES.get(path, {}))
    changed = merged(stage, nested(path, other(path, described()[path])))
    assert chart.files(changed) != chart.files(stage)


def test_the_schema_knows_every_value_and_no_other() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())

    def walk(node: Any, part: Any, path: str) -> list[str]:
        part = schema["$defs"][part["$ref"].rpartition("/")[2]] if "$ref" in part else part
        if "properties" not in part or not isinstance(node, dict) or path == ".global":
            return []
        assert part.get("additionalProperties") is False, path
        found = [f"{path}.{key}" for key in node.keys() ^ part["properties"].keys()]
        return found + [
            line
            for key in node.keys() & part["properties"].keys()
            for line in walk(node[key], part["properties"][key], f"{path}.{key}")
        ]

    loose = (".config.", ".probes.", ".resources.", "Defaults.image.")
    assert [path for path in walk(defaults, schema, "") if not any(part in path for part in loose)] == [
        ".workerDefaults.name"
    ]


def test_no_secret_is_mounted_into_a_pod_that_does_not_need_it(chart: Chart) -> None:
    objects = chart.render(merged(STAGE, {"voters": {"replicas": 3}}))
    secrets = {
        where[1].rpartition("-")[2]: {
            volume["secret"]["secretName"] for volume in spec.get("volumes", []) if "secret" in volume
        }
        for where, spec in pods(objects).items()
    }
    assert secrets == {
        "voters": {"broker-login", "ca"},
        "w": {"broker-login", "ca", "demo-meshfold-mesh"},
        "test": set(),
        "secrets": set(),
    }


def test_the_written_table_and_schema_are_those_of_the_chart() -> None:
    from tools import chart_values

    assert chart_values.main(["--check"]) == 0


def test_a_value_without_a_description_and_a_stale_table_are_found(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from tools import chart_values

    for path in (chart_values.VALUES, chart_values.SCHEMA, chart_values.TABLE):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text((chart_values.ROOT / path).read_text())
    assert chart_values.main(["--check"], tmp_path) == 0
    with (tmp_path / chart_values.VALUES).open("a") as file:
        file.write("bare: {value: 1}\n# -- Told.\ntold: 2\n")
    assert chart_values.main(["--check"], tmp_path) == 1
    said = capsys.readouterr().err
    assert "bare.value has no description" in said
    assert "chart-values.md is outdated" in said
    assert chart_values.main([], tmp_path) == 1
    assert "| `told` | `2` | Told. |" in (tmp_path / chart_values.TABLE).read_text()
