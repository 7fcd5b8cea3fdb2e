"""The responses of the health endpoints for passing and failing checks."""

from pinfold.support.servers.health import HealthCheckResult, HealthChecks
from pinfold.support.servers.routes import Request, Response, health_routes


def health_checks(**ready: bool) -> HealthChecks:
    """A live agent with these readiness checks."""
    made = HealthChecks()
    made.set("loop", HealthCheckResult(True), live=True)
    for name, ok in ready.items():
        made.set(name, HealthCheckResult(ok, "" if ok else "the disk is full"))
    return made


def get_health_response(made: HealthChecks, path: str, **query: str) -> Response:
    return health_routes(made)[path](Request(path, query))


def test_returns_ok_when_all_checks_pass() -> None:
    for path in ("/livez", "/healthz", "/readyz"):
        assert get_health_response(health_checks(state=True), path) == Response("ok")


def test_verbose_parameter_lists_every_check() -> None:
    assert get_health_response(health_checks(state=True), "/readyz", verbose="") == Response(
        "[+]loop ok\n[+]state ok\nreadyz check passed\n"
    )


def test_failure_reason_is_shown_without_verbose_parameter() -> None:
    answer = get_health_response(health_checks(state=False), "/readyz")
    assert answer.status == 503
    assert answer.body == "[+]loop ok\n[-]state failed: the disk is full\nreadyz check failed\n"


def test_readiness_only_check_does_not_affect_liveness() -> None:
    assert get_health_response(health_checks(state=False), "/livez") == Response("ok")


def test_updating_a_check_preserves_check_order() -> None:
    made = health_checks(state=False, sources=True)
    assert not made.is_ready()
    made.set("state", HealthCheckResult(True))
    assert made.is_ready()
    assert list(made.readiness_results()) == ["loop", "state", "sources"]


def test_probe_runs_on_each_health_request() -> None:
    made = HealthChecks()
    answers = iter([HealthCheckResult(True), HealthCheckResult(False, "stuck for 40 s")])
    made.register_probe("loop", lambda: next(answers), live=True)
    assert get_health_response(made, "/livez").status == 200
    assert "stuck for 40 s" in str(get_health_response(made, "/livez").body)


def test_agent_without_checks_is_healthy() -> None:
    assert get_health_response(HealthChecks(), "/readyz") == Response("ok")
