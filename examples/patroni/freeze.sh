#!/bin/sh
# Simulate a VM snapshot: pause all processes of machine $1 while a command runs, as in "freeze.sh 1 sleep 25".
number=$1
shift
postmaster=$(head -n 1 "pg$number/postmaster.pid")
kill -STOP "$postmaster"  # before listing its children, so that it cannot start more
machine="$postmaster $(pgrep -P "$postmaster") $(cat "pg$number.pid" "cluster/node$number.pid")"
trap 'kill -CONT $machine' EXIT
trap exit INT TERM
kill -STOP $machine
"$@"
