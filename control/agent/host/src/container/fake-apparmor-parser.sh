#!/bin/sh
# Stands in for apparmor_parser in tests: lists the profile that it reads, in the root directory that it lies in.
sed -n 's/^profile \([^ ]*\).*/\1 (enforce)/p' >>"${0%/*}/../sys/kernel/security/apparmor/profiles"
