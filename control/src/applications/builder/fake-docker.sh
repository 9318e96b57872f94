#!/bin/sh
# A docker that sees none of its caller's files. An image's ID and content are its Dockerfile.
# Files beside it change it: buildx (stores only with --load), stores-nothing, raced, save-fails.
cd "$(dirname "$0")" && mkdir -p images || exit
image() { echo "images/$(echo "$1" | tr / _)"; }
for last; do :; done
case "$*" in
'build --help') [ ! -e buildx ] || echo '  --load  Shorthand for "--output=type=docker"' ;;
build*' --file=- '*)
    id=$(cat)
    case "$*" in
    *--load*) [ -e buildx ] || exit 125 ;;
    *) [ ! -e buildx ] || exit 0 ;;
    esac
    [ ! -e stores-nothing ] || exit 0
    for word; do
        [ "$before" != --tag ] || echo "$id" >"$(image "$word")"
        before=$word
    done
    ;;
images*) cat "$(image "$last")" ;;
rmi*) rm "$(image "$last")" ;;
'save -- '*)
    [ ! -e raced ] || echo other >"$(image "$last")"
    tar -c "$(image "$last")" && [ ! -e save-fails ]
    ;;
*) exit 125 ;;
esac
