"""`meshfold status --expiry` lists what ends, and `meshfold status` warns of what nobody renews."""

from pathlib import Path

import msgspec
import pytest

from mesh.tests.support.plain_server import write_pair
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.own_files import own_files
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.transport import TlsFiles

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000


async def test_what_nobody_renews_is_listed_last_and_causes_a_warning_before_it_ends(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    issue = "grant issue edge line-7/> --action OWN --json --for"
    soon = (await mesh.command(f"{issue} 13d")).json["id"]
    await mesh.command("node invite later")
    # By then the voter has found the token in its folder.
    await mesh.advance(6)
    (warning,) = (await mesh.status()).warnings
    assert warning.startswith(f"the grant {soon[:12]} of edge expires at 2030-01-14")
    report = await edge.admin.query(REPORT, ReportQuery(), node="hub")
    assert not report.problems, "only an administrator learns of grants"

    later = (await mesh.command(f"{issue} 400d")).json["id"]
    assert (await mesh.status()).warnings == []
    ends = (await mesh.command("status --expiry --json")).json["ends"]
    renewed = {(row["kind"], row["node"]) for row in ends if row["renewed_by"] == "voters"}
    assert renewed >= {
        ("issuers", ""),
        ("route_keys", ""),
        ("identity", "edge"),
        ("login", "edge"),
        ("grant", "edge"),
    }
    assert next((row["kind"], row["node"]) for row in ends if row["renewed_by"] != "voters") == (
        "join_token",
        "later",
    )
    assert (ends[-1]["id"], ends[-1]["renewed_by"]) == (later, "nobody")
    assert "until 2031-02-05 00:00 UTC  renewed by nobody" in (await mesh.command("status --expiry")).out

    overdue = msgspec.structs.replace(report, expires_ms={"issuer": report.now_ms + 44 * DAY_MS})
    (problem,) = findings({"hub": overdue})
    assert problem.text == "hub: the validity of the issuers expires in less than 45 days"


def test_a_tls_certificate_causes_a_warning_in_the_last_sixth_of_its_time(tmp_path: Path) -> None:
    write_pair(tmp_path, "client")
    tls = TlsFiles(cert=tmp_path / "client.pem", key=tmp_path / "client.key")
    (file,) = own_files(Context("plant", bytes(16), "tls://broker", tmp_path, None, (), 0, tls=tls))
    assert file.ends_ms - file.begins_ms == 2 * DAY_MS
    assert not list(file.problems("edge", file.ends_ms - DAY_MS // 2))
    (problem,) = file.problems("edge", file.ends_ms - DAY_MS // 4)
    assert problem.text.startswith("edge: its TLS certificate expires at")
