#!/bin/sh
# A credential helper of Docker's, with the login $LOGIN and $PASSWORD for $SERVER. Like pass's, it has an empty one for all others.
read -r server
[ "$server" = "$SERVER" ] || LOGIN='' PASSWORD=''
printf '{"Username": "%s", "Secret": "%s"}' "$LOGIN" "$PASSWORD"
