"""A stalled tee or logger holds up the master only briefly, and only now and then."""

from lowsuper.log import drain


def test_wait_expires_and_is_not_repeated_at_once(monkeypatch):
    sleeps = []
    monkeypatch.setattr(drain, "sleep", sleeps.append)
    monkeypatch.setattr(drain, "monotonic", lambda: sum(sleeps))
    wait = drain.BriefWait()

    assert len(list(wait.attempts())) > 1
    assert drain.EXIT_TIMEOUT_MS < sum(sleeps) * 1000 < 1.5 * drain.EXIT_TIMEOUT_MS
    assert len(list(wait.attempts())) == 1
    sleeps.append(drain.STALL_SECONDS)
    assert len(list(wait.attempts())) > 1
