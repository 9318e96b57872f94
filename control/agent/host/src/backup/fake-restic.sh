#!/bin/sh
# Stands in for restic in tests: notes the call, and runs the repository's script of the command's name.
echo "$*" >>"$RESTIC_REPOSITORY/calls"
[ ! -e "$RESTIC_REPOSITORY/$1" ] || exec sh "$RESTIC_REPOSITORY/$1" "$@"
