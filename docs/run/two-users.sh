#!/usr/bin/env bash
# A day of two users, in half a minute: what each sees, is refused, and pays (USERS.md).
# Run it as the operator of a running cluster that has no users yet. It needs `ebb` and `s5cmd`.
set -euo pipefail
work=$(mktemp -d)
trap 'ebb umount "$work/bob" 2>/dev/null; rm -rf --one-file-system "$work"' EXIT
say() { printf '\n== %s\n' "$*"; }
# refused COMMAND…   runs a command that must fail
refused() { if "$@" 2>&1; then echo "this was allowed: $*" >&2 && exit 1; fi; }
ada() { ebb --token-file "$work/ada.token" "$@"; }
bob() { ebb --token-file "$work/bob.token" "$@"; }

say "Morning: the operator adds two users, each with a volume and a token"
for user in ada bob; do
  ebb user add $user
  ebb volume create /users/$user --owner $user --bytes 64MiB
  ebb token create --user $user --for 8h >"$work/$user.token"
done

say "Ada stores a data set. Bob doesn't even see that she exists"
head -c 32M /dev/urandom >"$work/data"
ada cp "$work/data" ebb:/users/ada/data
since=$(date +%s.%N)
bob ls /users
refused bob cat /users/ada/data

say "She lets him read it. He mounts, and works"
ada volume share /users/ada bob
mkdir "$work/bob"
bob mount "$work/bob"
sha256sum "$work/bob/users/ada/data" >"$work/bob/users/bob/result"
refused rm -f "$work/bob/users/ada/data"

say "His tools that speak S3 have the same rights"
s3() { (eval "$(bob env)" && s5cmd "$@"); }
s3 cat s3://users/ada/data | cmp - "$work/data"
refused s3 rm s3://users/ada/data

say "His volume has a quota, and the cluster isn't his"
refused dd if=/dev/zero of="$work/bob/users/bob/large" bs=1M count=200 conv=fsync status=none
rm "$work/bob/users/bob/large"
refused bob scale 0

say "He gives a viewer a weaker token"
bob token narrow --volume /users/bob --read-only --for 1h >"$work/viewer.token"
ebb --token-file "$work/viewer.token" cat /users/bob/result
refused ebb --token-file "$work/viewer.token" ls /users/ada

say "A job of his says what it has used"
bob job run --label scratch -- sh -c 'head -c 8M /dev/zero >"$EBB_JOB/tmp" && sleep 1'

say "Evening: Bob leaves the team. His token is dead, and his files stay"
ebb user revoke bob
refused bob ls /
ebb cat /users/bob/result

say "The bill. The script counts Ada's itself: 32 MiB, times the seconds since she stored them"
sleep "${WAIT_SECONDS:-20}"
billed=$(ada usage --csv | awk -F, '$2 == "/users/ada" { print $3 }')
counted=$(awk "BEGIN { printf \"%.0f\", 32 * 2^20 * ($(date +%s.%N) - $since) }")
ebb usage
echo "Ada has stored $billed byte-seconds; the script has counted $counted"

say "She clears her cache. The bucket keeps her data"
ada cache clear
ada cat /users/ada/data | cmp - "$work/data"
