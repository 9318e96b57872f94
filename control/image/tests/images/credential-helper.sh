#!/bin/sh
# A credential helper of Docker's, whose password is $PASSWORD.
printf '{"Username": "ada", "Secret": "%s"}' "$PASSWORD"
