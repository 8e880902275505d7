"""The chart renders valid Kubernetes objects that comply with the restricted Pod Security Standard,
for many sets of values.
"""

import base64
import json
import tomllib
from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped] # it ships no types
import pytest
import yaml
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from helm.tests.chart_under_test import BASE, BUNDLED, CHART, RELEASE, Chart, Objects, merged, pods
from meshfold_mesh.base.shutdown import CLOSING_S

VOTERS = f"{RELEASE}-meshfold-voters"
WORKERS = f"{RELEASE}-meshfold-workers"
FULL: dict[str, Any] = {
    "voters": {"replicas": 3, "antiAffinity": "hard"},
    "workers": [
        {"name": "workers", "read": ["edge/host/memory", "edge/host/cpu"], "autoscaling": {"enabled": True}},
        {
            "name": "web",
            "image": {"repository": "web"},
            "persistence": {"enabled": False},
            "service": {"ports": [{"port": 8000}]},
        },
    ],
    "broker": {"auth": {"method": "creds"}, "tls": {"existingSecret": "broker-ca"}},
    "metrics": {"serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}}},
    "otel": {"endpoint": "http://collector:4318", "headersSecret": "otel"},
    "networkPolicy": {"restrictEgress": True, "egressTo": [{"ports": [{"port": 4222, "protocol": "TCP"}]}]},
    "extraObjects": ["apiVersion: v1\nkind: ConfigMap\nmetadata: {name: '{{ .Release.Name }}-extra'}\n"],
    "image": {"registry": "registry.example", "digest": "sha256:" + "a" * 64, "pullSecrets": ["pull"]},
}
SETS: dict[str, dict[str, Any]] = {
    "least": {},
    "full": FULL,
    "own broker": BUNDLED,
    "highly available": merged(
        BUNDLED,
        {"voters": {"replicas": 3}, "nats": {"replicas": 3}, "metrics": {"dashboard": {"enabled": True}}},
    ),
    "logins of the mesh": {"broker": {"auth": {"method": "mesh", "existingSecret": ""}}},
    "user and password": {"broker": {"auth": {"method": "user"}}},
    "trying things": {
        "dev": {"enabled": True},
        "broker": {"auth": {"method": "none", "existingSecret": ""}},
        "voters": {"persistence": {"enabled": False}},
        "image": {"tag": "latest"},
    },
}


@pytest.fixture(scope="module")
def chart() -> Chart:
    """The chart."""
    return Chart()


def check(objects: Objects) -> None:
    """Check every object against its Kubernetes schema, and every pod against the restricted standard."""
    for (kind, name), document in objects.items():
        if kind == "ServiceMonitor":
            continue  # a kind of somebody else's
        kubernetes_validate.validate(document, "1.34", strict=True)
        assert len(name) <= 63
    for where, spec in pods(objects).items():
        restricted(spec, str(where))


def restricted(spec: dict[str, Any], where: str) -> None:
    """Check a pod against the restricted Pod Security Standard."""
    pod = spec["securityContext"]
    assert pod["runAsNonRoot"] is True, where
    assert pod["runAsUser"] > 0, where
    assert pod["seccompProfile"]["type"] == "RuntimeDefault", where
    assert spec["automountServiceAccountToken"] is False, where
    assert not any(spec.get(shared) for shared in ("hostNetwork", "hostPID", "hostIPC")), where
    kinds = {"configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim"}
    kinds |= {"projected", "secret"}
    assert all(set(volume) - {"name"} <= kinds for volume in spec.get("volumes", [])), where
    for container in (*spec.get("initContainers", []), *spec["containers"]):
        own = container["securityContext"]
        assert own["allowPrivilegeEscalation"] is False, where
        assert own["capabilities"] == {"drop": ["ALL"]}, where
        assert own["readOnlyRootFilesystem"] is True, where
        assert not any(port.get("hostPort") for port in container.get("ports", [])), where
        assert container["resources"]["limits"]["memory"], where


def node_pods(objects: Objects) -> list[dict[str, Any]]:
    """Return the specs of the pods that run nodes."""
    return [spec for spec in pods(objects).values() if spec["containers"][0]["name"] == "node"]


@pytest.mark.parametrize("name", SETS)
@pytest.mark.slow_variants
def test_it_lints_renders_and_validates(chart: Chart, name: str) -> None:
    assert chart.lint(merged(BASE, SETS[name])) == []
    check(chart.render(SETS[name]))


def test_it_lints_with_nothing_but_its_defaults(chart: Chart) -> None:
    assert chart.lint({}) == []


def test_voters_have_stable_names_from_before_they_are_ready_and_come_up_together(chart: Chart) -> None:
    objects = chart.render(FULL)
    spec = objects["StatefulSet", VOTERS]["spec"]
    assert (spec["replicas"], spec["podManagementPolicy"]) == (3, "Parallel")
    service = objects["Service", spec["serviceName"]]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    labels = spec["template"]["metadata"]["labels"]
    assert service["selector"].items() <= labels.items()
    assert spec["selector"]["matchLabels"].items() <= labels.items()
    assert spec["volumeClaimTemplates"][0]["metadata"]["name"] == "state"


def test_pods_may_stop_for_longer_than_their_code_may_run(chart: Chart) -> None:
    specs = node_pods(chart.render({"shutdownTimeoutSeconds": 120}))
    assert specs
    for spec in specs:
        assert {"name": "MESHFOLD_SHUTDOWN_TIMEOUT", "value": "120s"} in spec["containers"][0]["env"]
        assert spec["terminationGracePeriodSeconds"] == 120 + CLOSING_S


def test_nats_can_end_its_lame_duck_mode_whatever_the_shutdown_timeout(chart: Chart) -> None:
    documents = chart.render(merged(BUNDLED, {"shutdownTimeoutSeconds": 5}))
    (server,) = (spec for spec in pods(documents).values() if spec["containers"][0]["name"] == "nats")
    assert server["terminationGracePeriodSeconds"] == 60


def test_kubernetes_changes_no_dollar_sign_of_a_connection(chart: Chart) -> None:
    gateway = {"connections": {"erp": {"use": "http", "url": "http://erp/?price=$$"}}}
    assert "price=$$$$" in json.dumps(
        node_pods(chart.render({"workers": [{"name": "a", "gateway": gateway}]}))
    )


def test_only_the_controller_and_hooks_have_an_api_token(chart: Chart) -> None:
    for where, spec in pods(chart.render(FULL)).items():
        for container in (*spec.get("initContainers", []), *spec["containers"]):
            mounts = {mount["name"] for mount in container.get("volumeMounts", [])}
            assert ("api" in mounts) == (container["name"] in ("prepare", "control", "mesh-secrets")), where


@pytest.mark.parametrize("name", SETS)
def test_the_controller_can_write_no_object_that_the_chart_renders(chart: Chart, name: str) -> None:
    objects = chart.render(SETS[name])
    writing = [rule for rule in objects["Role", VOTERS]["rules"] if set(rule["verbs"]) - {"get", "list"}]
    assert writing
    for rule in writing:
        assert rule["resources"] == ["secrets"] and rule["resourceNames"]
        assert not {("Secret", secret) for secret in rule["resourceNames"]} & objects.keys()


def test_a_hook_creates_the_secrets_that_the_voters_write(chart: Chart) -> None:
    objects = chart.render()
    rules = objects["Role", VOTERS]["rules"]
    assert not any("create" in rule["verbs"] for rule in rules)
    (written,) = (rule["resourceNames"] for rule in rules if "patch" in rule["verbs"])
    assert pods(objects)["Job", f"{RELEASE}-meshfold-mesh-secrets"]["containers"][0]["args"] == written


def test_restricted_egress_lets_the_servers_reach_only_dns_each_other_and_listed_peers(chart: Chart) -> None:
    objects = chart.render(BUNDLED | {"networkPolicy": FULL["networkPolicy"]})
    policy = objects["NetworkPolicy", f"{RELEASE}-meshfold-nats"]["spec"]
    assert policy["policyTypes"] == ["Ingress", "Egress"]
    dns, servers, *listed = policy["egress"]
    assert {port["port"] for port in dns["ports"]} == {53}
    assert servers == {"to": [{"podSelector": policy["podSelector"]}]}
    assert listed == FULL["networkPolicy"]["egressTo"]


def test_by_default_only_the_install_hook_can_read_the_passphrase(chart: Chart) -> None:
    objects = chart.render(merged(FULL, {"mesh": BUNDLED["mesh"]}))
    root = f'"{RELEASE}-meshfold-root"'
    hook = f"{RELEASE}-meshfold-passphrase"
    assert {key for key, one in objects.items() if root in json.dumps(one)} == {("Role", hook), ("Job", hook)}
    assert [subject["name"] for subject in objects["RoleBinding", hook]["subjects"]] == [hook]
    assert [key for key, spec in pods(objects).items() if spec.get("serviceAccountName") == hook] == [
        ("Job", hook)
    ]
    assert all(
        rule["resourceNames"] for rule in objects["Role", VOTERS]["rules"] if "secrets" in rule["resources"]
    )
    for kind in ("ServiceAccount", "Role", "RoleBinding", "Job"):
        assert (
            "hook-succeeded" in objects[kind, hook]["metadata"]["annotations"]["helm.sh/hook-delete-policy"]
        )


def test_the_container_of_an_app_has_no_join_token(chart: Chart) -> None:
    spec = pods(chart.render(FULL))["Deployment", f"{RELEASE}-meshfold-web"]
    (join,) = spec["initContainers"]
    (app,) = spec["containers"]
    assert "join" in {mount["name"] for mount in join["volumeMounts"]}
    assert "join" not in {mount["name"] for mount in app["volumeMounts"]}
    assert join["image"].startswith("registry.example/meshfold@") and join["image"] != app["image"]


def test_workers_keep_their_folders_or_know_that_they_are_temporary(chart: Chart) -> None:
    from meshfold_mesh.member.config import load_settings

    def is_temporary(spec: dict[str, Any]) -> bool:
        env = spec["template"]["spec"]["containers"][0]["env"]
        environ = {variable["name"]: variable["value"] for variable in env if "STATE" in variable["name"]}
        return load_settings(environ=environ).temporary_state

    objects = chart.render(FULL)
    default = objects["StatefulSet", WORKERS]["spec"]
    assert [claim["metadata"]["name"] for claim in default["volumeClaimTemplates"]] == ["state"]
    assert default["persistentVolumeClaimRetentionPolicy"] == {
        "whenScaled": "Retain",
        "whenDeleted": "Retain",
    }
    assert objects["HorizontalPodAutoscaler", WORKERS]["spec"]["scaleTargetRef"]["kind"] == "StatefulSet"
    assert not is_temporary(default)
    stateless = objects["Deployment", f"{RELEASE}-meshfold-web"]["spec"]
    assert {"name": "state", "emptyDir": {}} in stateless["template"]["spec"]["volumes"]
    assert is_temporary(stateless)


def test_workers_scale_by_lag_as_the_manual_shows(chart: Chart) -> None:
    page = (Path(__file__).parents[2] / "docs/operate/alerts.md").read_text()
    values = yaml.safe_load(page.rpartition("```yaml")[2].partition("```")[0])
    autoscaler = chart.render(merged(BASE, values))["HorizontalPodAutoscaler", f"{RELEASE}-meshfold-billing"]
    assert autoscaler["spec"]["metrics"] == values["workers"][0]["autoscaling"]["metrics"]


def test_a_gateway_is_one_pod_with_a_volume_and_a_change_of_its_file_keeps_the_pod(
    chart: Chart, monkeypatch: pytest.MonkeyPatch
) -> None:
    from meshfold_mesh.member.config.settings import load_connections

    database = {"url": "postgresql://a@db/a", "password": {"$file": "/etc/meshfold/secrets/db"}}
    meter = {"device": "/dev/ttyS0", "baud": 1_000_000}
    connections = {"db": {"use": "postgres", "write": True, **database}, "meter": {"use": "serial", **meter}}

    def render(text: str) -> dict[str, Any]:
        gateway = {
            "files": {"gateway.toml": text},
            "connections": connections,
            "allow": {"http": ["a:1", "b:2"]},
            "existingSecret": "db",
        }
        defaults = {"replicas": 3, "persistence": {"enabled": False}}
        documents = chart.render(
            {"workerDefaults": defaults, "workers": [{"name": "line", "gateway": gateway}]}
        )
        return {kind: own for (kind, name), own in documents.items() if name == f"{RELEASE}-meshfold-line"}

    objects = render('name = "a"\n')
    spec = objects["StatefulSet"]["spec"]
    assert spec["replicas"] == 1
    assert objects["ConfigMap"]["data"] == {"gateway.toml": 'name = "a"\n'}
    (claim,) = spec["volumeClaimTemplates"]
    volumes = {volume["name"] for volume in (*spec["template"]["spec"]["volumes"], claim["metadata"])}
    (app,) = spec["template"]["spec"]["containers"]
    assert {mount["name"] for mount in app["volumeMounts"]} <= volumes
    env = {variable["name"]: variable.get("value") for variable in app["env"]}
    assert env["MESHFOLD_APP"] == "/etc/meshfold/gateway/gateway.toml"
    assert env["MESHFOLD_ALLOW_HTTP"] == "a:1,b:2"
    monkeypatch.setenv("MESHFOLD_CONNECTIONS", env["MESHFOLD_CONNECTIONS"])
    loaded = [(own.use, own.write, own.settings) for own in load_connections(None).values()]
    assert loaded == [("postgres", True, database), ("serial", False, meter)]
    assert isinstance(loaded[1][2]["baud"], int)
    assert render('name = "b"\n')["StatefulSet"] == objects["StatefulSet"]


def test_the_rules_are_given_as_tables_or_as_the_text_of_their_file(chart: Chart) -> None:
    from meshfold_mesh.rules import parse_rules

    def rendered(rules: object) -> str:
        secret = chart.render({"rules": rules})["Secret", f"{RELEASE}-meshfold-mesh-plan"]
        return str(json.loads(base64.b64decode(secret["data"]["plan"])).get("rules", ""))

    tables = {
        "roles": {"web": {"publishes": ["{self}/kiln/*", "kiln/>"], "store": "2GB", "admin": False}},
        "nodes": {"web": ["web-*"]},
        "variables": {"web-*": {"port": 502, "limits": [1_000_000, 0.5, {"unit": 1}]}},
        "checks": [{"role": "web", "cannot": {"read": "*/kiln/reading"}}],
    }
    text = rendered(tables)
    assert json.dumps(tomllib.loads(text), sort_keys=True) == json.dumps(tables, sort_keys=True)
    assert [role.name for role in parse_rules(text).roles] == ["web"]
    assert rendered(f"# in Git\n{text}") == f"# in Git\n{text}"
    assert rendered({}) == ""


def test_a_node_that_waits_for_its_server_is_not_restarted(chart: Chart) -> None:
    for spec in node_pods(chart.render(FULL)):
        node, *_ = spec["containers"]
        paths = {probe: node[probe]["httpGet"]["path"] for probe in node if probe.endswith("Probe")}
        assert paths == {
            "startupProbe": "/livez",
            "readinessProbe": "/readyz",
            "livenessProbe": "/livez",
        }
        assert {node[probe]["httpGet"]["port"] for probe in paths} == {"http"}
        assert [port["name"] for port in node["ports"]] == ["http"]


def test_every_selector_finds_the_pods_it_is_for_and_no_others(chart: Chart) -> None:
    objects = chart.render(FULL)
    labels = {
        part: objects["StatefulSet", f"{RELEASE}-meshfold-{part}"]["spec"]["template"]["metadata"]["labels"]
        for part in ("voters", "workers")
    }
    labels["test"] = objects["Pod", f"{RELEASE}-meshfold-test"]["metadata"]["labels"]

    def found(selector: dict[str, str]) -> set[str]:
        return {part for part, own in labels.items() if selector.items() <= own.items()}

    assert found(objects["PodDisruptionBudget", VOTERS]["spec"]["selector"]["matchLabels"]) == {"voters"}
    assert found(objects["PodDisruptionBudget", WORKERS]["spec"]["selector"]["matchLabels"]) == {"workers"}
    assert found(objects["Service", VOTERS]["spec"]["selector"]) == {"voters"}
    assert found(objects["Service", f"{RELEASE}-meshfold"]["spec"]["selector"]) == {"voters", "workers"}
    policy = objects["NetworkPolicy", f"{RELEASE}-meshfold"]["spec"]
    assert found(policy["podSelector"]["matchLabels"]) == {"voters", "workers"}
    assert policy["policyTypes"] == ["Ingress", "Egress"]
    monitor = objects["ServiceMonitor", f"{RELEASE}-meshfold"]["spec"]
    wanted = monitor["selector"]["matchLabels"].items()
    services = {
        name
        for (kind, name), one in objects.items()
        if kind == "Service" and wanted <= one["metadata"]["labels"].items()
    }
    assert services == {f"{RELEASE}-meshfold"}, "each node is scraped once"
    assert monitor["endpoints"][0]["path"] == "/metrics"


def test_the_test_pod_asks_addresses_that_the_chart_makes(chart: Chart) -> None:
    objects = chart.render(FULL)
    pod = objects["Pod", f"{RELEASE}-meshfold-test"]
    assert pod["metadata"]["annotations"]["helm.sh/hook"] == "test"
    assert pod["spec"]["containers"][0]["args"] == [f"{VOTERS}-{ordinal}.{VOTERS}" for ordinal in range(3)]
    assert ("Service", VOTERS) in objects


def test_the_configuration_is_toml_and_a_change_of_it_rolls_the_pods(chart: Chart) -> None:
    def at(level: str) -> tuple[Any, str]:
        objects = chart.render({"config": {"log_level": level}})
        text = objects["ConfigMap", f"{RELEASE}-meshfold-config"]["data"]["meshfold.toml"]
        pod = objects["StatefulSet", VOTERS]["spec"]["template"]["metadata"]["annotations"]
        return tomllib.loads(text), pod["checksum/config"]

    debug, debug_checksum = at("debug")
    error, error_checksum = at("error")
    assert debug == {"node": {"log_level": "debug", "log_format": "json"}}
    assert error["node"]["log_level"] == "error"
    assert debug_checksum != error_checksum


@pytest.mark.parametrize("name", SETS)
def test_a_node_takes_the_settings_that_are_rendered(chart: Chart, tmp_path: Path, name: str) -> None:
    from meshfold_mesh.member.config import load_settings

    objects = chart.render(SETS[name])
    file = tmp_path / "meshfold.toml"
    file.write_text(objects["ConfigMap", f"{RELEASE}-meshfold-config"]["data"]["meshfold.toml"])
    for spec in node_pods(objects):
        environ = {one["name"]: one.get("value", "elsewhere") for one in spec["containers"][0]["env"]}
        found = load_settings(file, environ=environ)
        assert found.state_dir == "/var/lib/meshfold/node"
        assert found.health_listen == "0.0.0.0:8080"
        assert found.log_format == "json"


def test_the_output_depends_only_on_the_values(chart: Chart) -> None:
    assert chart.files({}) == chart.files({})
    assert not [path for path in (CHART / "templates").rglob("*.*") if "lookup" in path.read_text()]


def test_no_number_changes_the_configuration_of_a_running_server(chart: Chart) -> None:
    name = f"{RELEASE}-meshfold-nats"
    single = chart.render(BUNDLED)
    more_voters = chart.render(BUNDLED | {"voters": {"replicas": 3}})
    more_servers = chart.render(BUNDLED | {"nats": {"replicas": 3}})
    assert single["StatefulSet", name] == more_voters["StatefulSet", name]
    assert single["ConfigMap", name] == more_voters["ConfigMap", name] == more_servers["ConfigMap", name]


def test_nodes_get_only_the_ca_of_an_existing_certificate(chart: Chart) -> None:
    objects = chart.render(BUNDLED | {"nats": {"tls": {"existingSecret": "own"}}, "workers": [{"name": "a"}]})
    assert ("Job", f"{RELEASE}-meshfold-certificate") not in objects
    for spec in node_pods(objects):
        (secret,) = (volume["secret"] for volume in spec["volumes"] if '"own"' in json.dumps(volume))
        assert secret["items"] == [{"key": "ca.crt", "path": "ca.crt"}]


def test_only_a_hook_can_read_the_key_of_the_ca(chart: Chart) -> None:
    hook = f"{RELEASE}-meshfold-certificate"
    objects = chart.render(merged(BUNDLED, {"broker": {"externalUrl": "tls://a.example:1,tls://[::1]:2"}}))
    assert {key for key, one in objects.items() if "nats-ca" in json.dumps(one)} == {
        ("Role", hook),
        ("Job", hook),
    }
    assert pods(objects)["Job", hook]["containers"][0]["args"][-2:] == ["a.example", "::1"]


def test_the_servers_run_the_official_image_and_no_other_program_in_it(chart: Chart) -> None:
    def server(values: dict[str, Any]) -> Any:
        spec = pods(chart.render(BUNDLED | values))["StatefulSet", f"{RELEASE}-meshfold-nats"]
        container, _ = spec["containers"]
        return container

    container = server({"image": FULL["image"]})
    assert container["image"].startswith("docker.io/library/nats:2.")
    assert container["command"][0] == container["lifecycle"]["preStop"]["exec"]["command"][0] == "nats-server"
    mirrored = server({"global": {"imageRegistry": "mirror.example"}, "nats": {"image": {"tag": "2-alpine"}}})
    assert mirrored["image"] == "mirror.example/library/nats:2-alpine"


def test_the_controller_creates_the_token_that_each_worker_mounts(chart: Chart) -> None:
    import msgspec

    from meshfold_ops.deploy.kubernetes.plan import Plan

    objects = chart.render(FULL)
    raw = base64.b64decode(objects["Secret", f"{RELEASE}-meshfold-mesh-plan"]["data"]["plan"])
    plan = msgspec.json.decode(raw, type=Plan)
    for name, kind in (("web", "Deployment"), ("workers", "StatefulSet")):
        key = f"token.{name}"
        spec = objects[kind, f"{RELEASE}-meshfold-{name}"]["spec"]
        (join,) = (one for one in spec["template"]["spec"]["volumes"] if one["name"] == "join")
        assert join["secret"]["items"] == [{"key": key, "path": "token"}]
        assert key in plan.tokens(present=())
        assert (
            dict(label.split("=") for label in plan.selector_of(name).split(","))
            == spec["selector"]["matchLabels"]
        )


def test_api_workers_share_a_service_and_need_tls(chart: Chart) -> None:
    from meshfold_mesh.member.config import load_settings

    workers = {"name": "api", "app": "api", "persistence": {"enabled": False}}
    with pytest.raises(Exception, match="without TLS"):
        chart.render(FULL | {"workers": [workers]})
    objects = chart.render(FULL | {"workers": [workers | {"api": {"tlsSecret": "api-tls"}}]})
    container = pods(objects)["Deployment", f"{RELEASE}-meshfold-api"]["containers"][0]
    settings = load_settings(
        environ={one["name"]: one["value"] for one in container["env"] if "MESHFOLD_AP" in one["name"]}
    )
    (port,) = objects["Service", f"{RELEASE}-meshfold-api"]["spec"]["ports"]
    (mount,) = (one for one in container["volumeMounts"] if one["name"] == "api-tls")
    assert (settings.app, settings.api_listen) == ("api", f"0.0.0.0:{port['port']}")
    assert (settings.api_cert, settings.api_insecure) == (f"{mount['mountPath']}/tls.crt", False)


def test_a_worker_with_its_own_image_does_not_get_the_common_digest(chart: Chart) -> None:
    spec = pods(chart.render(FULL))["Deployment", f"{RELEASE}-meshfold-web"]
    assert spec["containers"][0]["image"] == "registry.example/web:0.5.0"


def test_the_servers_are_placed_like_the_voters_unless_they_have_their_own_values(chart: Chart) -> None:
    rack = {"matchExpressions": [{"key": "rack", "operator": "Exists"}]}
    on_racks = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [rack]}}
    spread = [{"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}]
    values = {
        "voters": {
            "nodeSelector": {"pool": "control"},
            "priorityClassName": "high",
            "affinity": {"nodeAffinity": on_racks},
        },
        "nats": {
            "nodeSelector": {"disk": "ssd"},
            "affinity": {"podAntiAffinity": {}},
            "topologySpreadConstraints": spread,
        },
    }
    objects = chart.render(merged(BUNDLED, values))
    check(objects)
    voters = pods(objects)["StatefulSet", VOTERS]
    servers = pods(objects)["StatefulSet", f"{RELEASE}-meshfold-nats"]
    assert voters["affinity"].keys() == {"nodeAffinity", "podAntiAffinity"}
    assert servers["affinity"] == {"podAntiAffinity": {}}
    assert servers["nodeSelector"] == {"disk": "ssd"}
    assert servers["priorityClassName"] == "high"
    assert servers["topologySpreadConstraints"] == spread


@pytest.mark.parametrize(
    ("method", "variables"),
    [
        ("mesh", set()),
        ("creds", {"MESHFOLD_CREDS"}),
        ("token", {"MESHFOLD_TOKEN_FILE"}),
        ("nkey", {"MESHFOLD_NKEY"}),
        ("user", {"NATS_USER", "MESHFOLD_PASSWORD_FILE"}),
    ],
)
def test_each_login_reaches_the_node_and_no_other_does(
    chart: Chart, method: str, variables: set[str]
) -> None:
    objects = chart.render({"broker": {"auth": {"method": method}}})
    node, *_ = objects["StatefulSet", VOTERS]["spec"]["template"]["spec"]["containers"]
    logins = {"MESHFOLD_CREDS", "MESHFOLD_TOKEN_FILE", "MESHFOLD_NKEY", "NATS_USER", "MESHFOLD_PASSWORD_FILE"}
    env = {one["name"]: one for one in node["env"]}
    assert logins & set(env) == variables
    mounted = {mount["name"]: mount["mountPath"] for mount in node["volumeMounts"]}
    assert ("broker" in mounted) == bool(variables)
    for name in variables - {"NATS_USER"}:
        assert Path(env[name]["value"]).parent.as_posix() == mounted["broker"]


def test_the_notes_say_what_to_do_next_and_what_is_weak(chart: Chart) -> None:
    notes = chart.notes(FULL)
    assert f"helm test {RELEASE} --namespace plant" in notes
    assert "meshfold node invite NAME" in notes
    assert "has one voter" in chart.notes()
    mesh_logins = {"voters": {"replicas": 3}, "broker": {"auth": {"method": "mesh"}}}
    assert "nats-server.conf" in chart.notes(mesh_logins)
    assert "WARNING: mesh.recoveryKeyHash is not set" in chart.notes(mesh_logins)
    assert "WARNING" not in chart.notes(mesh_logins | {"mesh": {"recoveryKeyHash": "a" * 64}})
    assert "dev.enabled is set" in chart.notes(SETS["trying things"])
    assert "Every pod of the cluster" in chart.notes({"networkPolicy": {"enabled": False}})


names = st.from_regex(r"[a-z0-9]([-a-z0-9]{0,20}[a-z0-9])?", fullmatch=True)
# "=" and "<<" mean something in YAML 1.1, which this test reads and Kubernetes does not.
words = st.text(st.characters(exclude_categories=["Cs", "Cc"]), max_size=12).filter(
    lambda word: word not in ("=", "<<")
)
drawn = st.fixed_dictionaries(
    {},
    optional={
        "nameOverride": names,
        "fullnameOverride": names,
        "commonLabels": st.dictionaries(names, names, max_size=2),
        "mesh": st.fixed_dictionaries({"name": names}),
        "voters": st.fixed_dictionaries(
            {
                "replicas": st.sampled_from([1, 3, 5, 7]),
                "read": st.lists(words.filter(bool), max_size=2),
                "antiAffinity": st.sampled_from(["soft", "hard"]),
                "podAnnotations": st.dictionaries(names, words, max_size=2),
            }
        ),
        "workers": st.just([{"name": "no"}]),
        "workerDefaults": st.fixed_dictionaries(
            {
                "replicas": st.integers(0, 9),
                "autoscaling": st.fixed_dictionaries({"enabled": st.booleans()}),
            }
        ),
        "broker": st.fixed_dictionaries(
            {
                "auth": st.fixed_dictionaries(
                    {"method": st.sampled_from(["mesh", "creds", "token", "user", "nkey"])}
                )
            }
        ),
        "health": st.fixed_dictionaries({"port": st.integers(1024, 65535)}),
        "podDisruptionBudget": st.fixed_dictionaries({"enabled": st.booleans()}),
        "serviceAccount": st.fixed_dictionaries({"create": st.booleans(), "name": names}),
        "extraEnv": st.lists(st.fixed_dictionaries({"name": st.just("NOTE"), "value": words}), max_size=1),
    },
)


# Not shrunk: an example takes a tenth of a second, and a failure names its values as they are.
@pytest.mark.slow
@settings(max_examples=15, deadline=None, phases=(Phase.reuse, Phase.generate))
@given(values=drawn)
def test_whatever_the_schema_takes_renders_to_valid_objects(chart: Chart, values: dict[str, Any]) -> None:
    check(chart.render(values))
