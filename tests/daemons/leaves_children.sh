#!/bin/sh
# Exits with 3, leaving two children in its process group and one outside it.
sleep 1000 &
sleep 1000 &
setsid sh -c 'echo "settled leaves_children"; exec sleep 1000' &
exit 3
