#!/bin/sh
# Ignores SIGTERM, as does the program that it executes.
trap '' TERM
echo "settled ignore_term"
exec sleep 1000
