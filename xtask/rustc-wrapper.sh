#!/usr/bin/env bash
# Runs the compiler, but without incremental state the first time that it compiles a crate. That state costs
# a third more time, and only pays after a change. CARGO_INCREMENTAL can't do this: when it changes, cargo
# compiles every crate of the workspace again.
first=() previous=
for word in "$@"; do
    case "$previous $word" in
        "--crate-name "*) crate=$word ;;
        "--out-dir "*) directory=$word ;;
        "-C extra-filename="*) suffix=${word#*=} ;;
    esac
    if [[ "$previous $word" == "-C incremental="* ]]; then
        first+=(codegen-units=4)
    else
        first+=("$word")
    fi
    previous=$word
done
if [[ -e "$directory/$crate$suffix.d" ]]; then
    exec "$@"
fi
exec "${first[@]}"
