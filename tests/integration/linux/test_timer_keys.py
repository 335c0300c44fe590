"""Timer keys of different shapes share one event loop."""

from __future__ import annotations

from lowsuper.linux.loop import EventLoop


def test_timers_with_equal_deadlines_fire_in_the_order_they_were_set():
    loop, called = EventLoop(), []
    keys, now = [("daemon", "reap"), "reap", ("daemon", 1)], loop.now()
    try:
        for key in keys:
            loop.set_timer(key, now, lambda key=key: called.append(key))
        loop.run_once(lambda: None)
        assert called == keys
    finally:
        loop.close()
