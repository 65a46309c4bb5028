#!/bin/sh
# Simulate a live migration: pause the node and the nginx of host $1 while a command runs, as in "freeze.sh 3 sleep 5".
nginx=$(cat "web$1/nginx.pid")
host="$(cat "cluster/node$1.pid") $nginx $(pgrep -P "$nginx")"
shift
trap 'kill -CONT $host' EXIT
trap exit INT TERM
kill -STOP $host
"$@"
