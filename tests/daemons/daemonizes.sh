#!/bin/sh
# Daemonizes: the main process exits with 0, and a grandchild runs on in another session.
(setsid sh -c 'echo "settled daemonizes"; exec sleep 1000' &)
exit 0
