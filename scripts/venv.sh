# Sourced by the other scripts. Sets $root (the checkout) and $python (the interpreter in its .venv), and creates or
# updates that environment as needed. On failure, prints the reason and returns non-zero.
# PYTHON=/path/to/python selects the interpreter for a new environment.
# A script that sets txvbcast_packages=runtime needs no development tools. Another script adds them later.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd) || return 1
python="$root/.venv/bin/python"
stamp="$root/.venv/installed"
packages=${txvbcast_packages:-all}
unset PYTHONDONTWRITEBYTECODE  # otherwise every node start recompiles the package, unlike an installed copy

. "$root/scripts/python.sh" || return 1

# Print a fingerprint of an environment with the packages $1. It includes the location, which installed scripts embed.
wanted() {
    printf '%s\n' "$root"
    { cat "$root/requirements.txt" "$root/setup.py" "$root/pyproject.toml"; libvirt_version; } | cksum
    [ "$1" = all ] || echo "$1"
}

make_venv() {
    local base
    base=$(find_python) || return 1
    echo "Creating $root/.venv with $("$base" --version) ..." >&2
    "$base" -m venv --clear "$root/.venv"
}

# Print the entries of requirements.txt, with hashes, for the packages in runtime-packages.txt.
runtime_pins() {
    awk 'NR == FNR { wanted[$1]; next }
        /^[^ #]/ { split($1, pin, "=="); is_wanted = pin[1] in wanted }
        is_wanted' "$root/scripts/runtime-packages.txt" "$root/requirements.txt"
}

install() {
    echo "Installing $packages packages, as pinned in requirements.txt ..." >&2
    local pins="$root/requirements.txt"
    if [ "$packages" = runtime ]; then
        pins="$root/.venv/runtime-requirements.txt"
        runtime_pins >"$pins" || return 1
    fi
    local pip=("$python" -m pip --disable-pip-version-check -qq install --no-compile)
    "${pip[@]}" -r "$pins" &&
        "${pip[@]}" --no-deps --no-build-isolation --editable "$root" &&
        if [ "$packages" = all ]; then install_libvirt "${pip[@]}" && compile_modules; fi &&
        wanted "$packages" >"$stamp"
}

# pip would compile every module, on one core. Most of that code is never imported. The rest is compiled in advance,
# because some tests run as users who cannot write here.
compile_modules() {
    local rarely_used='/(_?tests?|mypyc?|setuptools|devtools|lexers|conch|mail|words)/'
    (cd "$root" && "$python" -m compileall -qq -j 0 -x "$rarely_used" .venv/lib txvbcast tests) || true
}

# libvirt's Python module is built against the installed libvirt, and must match its version. If libvirt is missing or
# the build fails, the libvirt tests are skipped.
install_libvirt() {
    local version
    version=$(libvirt_version)
    if [ -n "$version" ] && ! "$@" --no-deps --no-build-isolation "libvirt-python==$version"; then
        echo "libvirt-python $version could not be built; the libvirt tests will be skipped." >&2
    fi
}

up_to_date() {
    case $(cat "$stamp" 2>/dev/null) in
        "$(wanted all)" | "$(wanted "$packages")") "$python" -c '' 2>/dev/null ;;
        *) return 1 ;;
    esac
}

moved() {
    [ -f "$stamp" ] && [ "$(head -n 1 "$stamp")" != "$root" ]
}

prepare() {
    if up_to_date; then
        return 0
    fi
    if moved || ! is_supported "$python"; then
        make_venv || return 1
    fi
    if ! install; then
        echo "Installing into $root/.venv failed; see pip's output above." >&2
        return 1
    fi
}

prepare
