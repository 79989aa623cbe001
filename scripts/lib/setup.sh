# For the other scripts: installs what a new Debian machine with rustup's Rust still needs. It
# installs only missing programs, so a second run installs nothing.

ebb_root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
ebb_tools="${EBB_TOOLS:-$ebb_root/target/tools}"
export PATH="$ebb_tools/venv/bin:$ebb_tools/bin:$HOME/.cargo/bin:$PATH"
# All crates but the two for Kubernetes, whose dependencies take minutes to build.
ebb_crates=(--workspace --exclude ebb-csi --exclude ebb-kubernetes)
# The packages whose tests are in the core (scripts/test). Of the others it builds only the
# libraries that these need.
ebb_core_packages=(
  ebb ebbtide ebb-client ebb-fuse ebb-controller ebb-metaplane ebb-namespace ebb-dataplane ebb-store
  ebb-sim ebb-scripted
)
ebb_core_crates=("${ebb_core_packages[@]/#/--package=}")

say()  { printf '\033[1m==> %s\033[0m\n' "$*"; }
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }

# lean_builds   Incremental compilation and tables of line numbers make a first build slower, and
# gigabytes larger. Without them a panic still names its line, and a backtrace its functions.
lean_builds() { export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=${CARGO_PROFILE_DEV_DEBUG:-false}; }

# beside COMMAND …   starts a command in the background. Only one may run at a time. The command is
# killed when the script ends, and its output so far is printed.
beside() {
  beside_log=$(mktemp)
  set -m
  is_beside=1 "$@" </dev/null >"$beside_log" 2>&1 &
  set +m
  beside_pid=$!
  trap 'kill -- "-$beside_pid" 2>/dev/null || true; cat "$beside_log"; rm -f "$beside_log"' EXIT
}

# wait_beside   waits for that command, prints its output, and fails if it has failed
wait_beside() {
  [ -n "${beside_pid:-}" ] || return 0
  local code=0
  wait "$beside_pid" || code=$?
  trap - EXIT
  beside_pid=
  cat "$beside_log"
  rm -f "$beside_log"
  return "$code"
}

# when_idle COMMAND …   runs a command with the lowest priority. Linux may share the processors
# among sessions first (autogroup, sched(7)), so the command gets a session of its own.
when_idle() {
  setsid sh -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec chrt --idle 0 "$@"' sh "$@" &
  trap "pkill --session $! || true" EXIT
  wait $!
}

as_root() {
  if [ "$(id -u)" = 0 ]; then
    "$@"
  elif ! command -v sudo >/dev/null; then
    fail "this needs root: $*"
  elif [ -n "${is_beside:-}" ] && ! sudo -n true 2>/dev/null; then
    # In the background, sudo would wait for ever for its password.
    fail "this needs root: $*. Run \`sudo -v\`, then run this again"
  else
    sudo "$@"
  fi
}

# need_debian PROGRAM:PACKAGE …   installs the packages whose program is missing
need_debian() {
  local missing=() pair
  for pair in "$@"; do command -v "${pair%%:*}" >/dev/null || missing+=("${pair##*:}"); done
  [ ${#missing[@]} = 0 ] && return 0
  command -v apt-get >/dev/null || fail "please install: ${missing[*]} (this script knows only Debian's apt-get)"
  say "installing ${missing[*]}"
  as_root apt-get update -qq
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}" >/dev/null
}

# need_rust   fails if Rust is missing or too old
need_rust() {
  command -v cargo >/dev/null || fail "cargo is missing: install Rust with rustup (https://rustup.rs), then run this again"
  local want have
  want=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$ebb_root/Cargo.toml")
  have=$(rustc --version | cut -d' ' -f2)
  [ "$(printf '%s\n%s\n' "$want" "$have" | sort -V | head -1)" = "$want" ] ||
    fail "Rust $want or newer is needed, this is $have: rustup update stable"
}

# need_venv   makes a virtual environment of Python below target/. If the machine's Python is older
# than .python-version, it comes from conda-forge. Without micromamba, the old one has to do.
ebb_python_version=$(cat "$ebb_root/.python-version")
need_venv() {
  [ -x "$ebb_tools/venv/bin/pip" ] && return 0
  local py=python3
  if ! python3 -c "import sys; sys.exit(sys.version_info < (${ebb_python_version/./, }))"; then
    need_conda "python$ebb_python_version:python=$ebb_python_version"
    py=$(command -v "python$ebb_python_version" || echo python3)
  fi
  "$py" -c 'import ensurepip' 2>/dev/null || need_debian no-such-program:python3-venv
  mkdir -p "$ebb_tools"
  "$py" -m venv "$ebb_tools/venv"
  # Bash remembers where it has found python3, and would go on using that one.
  hash -r
}

# need_python PACKAGE …   installs Python packages into that environment
need_python() {
  local package missing=()
  need_venv
  for package in "$@"; do
    "$ebb_tools/venv/bin/pip" show -q "${package%%[[=]*}" >/dev/null 2>&1 || missing+=("$package")
  done
  [ ${#missing[@]} = 0 ] && return 0
  say "installing ${missing[*]} (Python)"
  "$ebb_tools/venv/bin/pip" install -q --no-compile --disable-pip-version-check "${missing[@]}"
}

# need_conda PROGRAM:PACKAGE[=VERSION]   installs a package of conda-forge below target/, if its
# program is missing. Without micromamba the program stays missing: the caller must do without it.
need_conda() {
  local program=${1%%:*} package=${1##*:}
  command -v "$program" >/dev/null && return 0
  if ! command -v micromamba >/dev/null; then
    echo "$program is not installed; with micromamba on the PATH this script would install it"
    return 0
  fi
  say "installing $package (conda-forge)"
  local home=$ebb_tools/conda/${package%%=*}
  micromamba create -y -q -p "$home" -c conda-forge "$package" >/dev/null
  mkdir -p "$ebb_tools/bin"
  ln -sf "$home/bin/$program" "$ebb_tools/bin/"
}

# need_conda_python PACKAGE VERSION PIP_PACKAGE …   makes an environment below target/ with a
# package of conda-forge, that version of Python, and packages of PyPI. Without micromamba it does
# nothing.
need_conda_python() {
  local home=$ebb_tools/conda/$1
  command -v micromamba >/dev/null && [ "$(cat "$home/made" 2>/dev/null)" != "$*" ] || return 0
  say "installing $1 (conda-forge), and ${*:3} (Python)"
  [ -x "$home/bin/pip" ] || micromamba create -y -q -p "$home" -c conda-forge "$1" "python=$2" pip >/dev/null
  "$home/bin/pip" install -q --no-compile --disable-pip-version-check --root-user-action ignore "${@:3}"
  echo "$*" >"$home/made"
}

# need_model   downloads a small model to $ebb_model, with the program of huggingface_hub
ebb_model=$ebb_tools/minilm/model.safetensors
need_model() {
  [ -s "$ebb_model" ] ||
    hf download sentence-transformers/all-MiniLM-L6-v2 model.safetensors --local-dir "$ebb_tools/minilm"
}

# need_crates PROGRAM@VERSION …   builds programs from crates.io below target/
need_crates() {
  local wanted missing=()
  for wanted in "$@"; do
    grep -qs "^\"${wanted%@*} ${wanted#*@} " "$ebb_tools/.crates.toml" || missing+=("$wanted")
  done
  [ ${#missing[@]} = 0 ] && return 0
  say "building ${missing[*]}"
  cargo install --quiet --debug --locked --root "$ebb_tools" "${missing[@]}"
}

# need_cargo_deny   installs cargo-deny from conda-forge if micromamba is there, else from crates.io
need_cargo_deny() {
  local version=0.19.0
  need_conda "cargo-deny:cargo-deny=$version"
  command -v cargo-deny >/dev/null || need_crates "cargo-deny@$version"
}

# need_spark   installs the Spark of docs/use/GATEWAY.md. An empty job makes it download its
# connector for S3 from Maven Central.
need_spark() {
  local page=$ebb_root/docs/use/GATEWAY.md ivy=$ebb_tools/ivy connector said
  need_debian java:default-jre-headless
  need_python "$(grep -o 'pyspark==[0-9.]*' "$page")"
  connector=$(grep -o 'org.apache.hadoop:hadoop-aws:[0-9.]*' "$page")
  [ "$(cat "$ivy/made" 2>/dev/null)" != "$connector" ] || return 0
  say "installing $connector (Maven)"
  mkdir -p "$ivy" && : >"$ivy/empty.py"
  said=$(spark-submit --conf "spark.jars.ivy=$ivy" --packages "$connector" "$ivy/empty.py" 2>&1) || fail "$said"
  echo "$connector" >"$ivy/made"
}

# why_no_fuse   prints why nothing can be mounted here, and what to do; nothing if FUSE works
why_no_fuse() {
  [ -e /dev/fuse ] || (as_root modprobe fuse) >/dev/null 2>&1 || true
  if [ ! -c /dev/fuse ]; then
    echo "/dev/fuse is missing: load the fuse module (modprobe fuse), or pass the device into the container (--device /dev/fuse --cap-add SYS_ADMIN)"
  elif ! (: <>/dev/fuse) 2>/dev/null; then
    echo "this user may not open /dev/fuse: as root, run chmod 666 /dev/fuse, or pass the device into the container (--device /dev/fuse --cap-add SYS_ADMIN)"
  fi
}

# need_fuse   /dev/fuse, or an error that says what to do
need_fuse() {
  need_debian fusermount3:fuse3
  local why
  why=$(why_no_fuse)
  [ -z "$why" ] || fail "$why"
}

# need_go PROGRAM:MODULE@VERSION …   builds cmd/PROGRAM of Go modules below target/. `go install`
# refuses a module that replaces others, so each one is built in a copy of its source.
need_go() {
  local wanted source copy
  for wanted in "$@"; do
    [ ! -x "$ebb_tools/bin/${wanted%%:*}" ] || continue
    command -v go >/dev/null || need_conda go:go
    say "building ${wanted#*:} (Go)"
    source=$(go mod download -json "${wanted#*:}" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')
    copy=$(mktemp -d)
    cp -r --no-preserve=mode "${source:?cannot download ${wanted#*:}}/." "$copy"
    # Without optimisation, because they mostly wait.
    CGO_ENABLED=0 go -C "$copy" build -mod=mod -trimpath -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' \
      -o "$ebb_tools/bin/${wanted%%:*}" "./cmd/${wanted%%:*}"
    rm -rf "$copy"
  done
}

# need_emulators   installs the emulators of Google Cloud Storage and Azure Blob Storage, and these
# clouds' Python clients. It never fails: the tests of a cloud that lacks one of them are skipped.
need_emulators() {
  mkdir -p "$ebb_tools/bin"
  need_python google-cloud-storage || echo "Google's Python client is not installed"
  need_python azure-storage-blob || echo "Azure's Python client is not installed"
  need_fake_gcs_server || echo "fake-gcs-server is not installed: that needs Go, and its registry"
  need_azurite || echo "Azurite is not installed: that needs Node.js 26 with npm, and its registry"
}

# These two run to the left of `||`, where `set -e` has no effect.
need_fake_gcs_server() {
  command -v fake-gcs-server >/dev/null && return 0
  need_conda go:go
  command -v go >/dev/null || return 1
  say "building fake-gcs-server (Go)"
  CGO_ENABLED=0 GOBIN=$ebb_tools/bin timeout 1800 go install github.com/fsouza/fake-gcs-server@v1.56.1
}

need_azurite() {
  command -v azurite-blob >/dev/null && return 0
  local path=$PATH own=$ebb_tools/conda/nodejs
  if ! { command -v npm && node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)'; } >/dev/null 2>&1; then
    command -v micromamba >/dev/null || return 1
    say "installing nodejs (conda-forge)"
    [ -x "$own/bin/npm" ] || micromamba create -y -q -p "$own" -c conda-forge 'nodejs>=26' >/dev/null || return 1
    path=$own/bin:$PATH
  fi
  say "installing Azurite (npm)"
  PATH=$path timeout 900 npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$ebb_tools/azurite" azurite@3.37.0 || return 1
  # The script names its Node.js, because the one on the PATH may be too old.
  printf '#!/bin/sh\nexec "%s" "%s" "$@"\n' "$(PATH=$path command -v node)" \
    "$ebb_tools/azurite/node_modules/.bin/azurite-blob" >"$ebb_tools/azurite/start"
  chmod +x "$ebb_tools/azurite/start"
  ln -sf "$ebb_tools/azurite/start" "$ebb_tools/bin/azurite-blob"
}

# pack_image NAME FOLDER [JSON]   prints an image with FOLDER as its layer, as `docker save` would.
# JSON: further members of its configuration.
pack_image() {
  local work sum
  work=$(mktemp -d)
  tar -C "$2" --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -cf "$work/layer.tar" .
  sum=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
  cat >"$work/config.json" <<END
{"architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')", "os": "linux",
 "config": {"Env": ["PATH=/bin", "HOME=/"]${3:+, $3}},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$sum"]}}
END
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"layer.tar\"]}]" >"$work/manifest.json"
  tar -C "$work" -c manifest.json config.json layer.tar
  rm -r "$work"
}
