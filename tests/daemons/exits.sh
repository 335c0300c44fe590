#!/bin/sh
# Exits immediately with the given status, or kills itself with a signal: exits.sh -s TERM
case $1 in
-s) kill -s "$2" $$ ;;
*) exit "$1" ;;
esac
