#!/bin/sh
# Keeps running, with an orphaned grandchild in another session.
(setsid sh -c 'echo "settled double_fork"; exec sleep 1000' &)
exec sleep 1000
