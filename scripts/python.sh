# Sourced by venv.sh and deb, which set $root (the checkout).

is_supported() {
    "$1" -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
}

# Prefer the version in .python-version. It is the newest for which the fuzzer, atheris, has a build.
find_python() {
    local candidate candidates=("python$(cat "$root/.python-version")" python3 python3.15)
    if [ -n "${PYTHON:-}" ]; then
        candidates=("$PYTHON")
    fi
    for candidate in "${candidates[@]}"; do
        if is_supported "$candidate"; then
            printf '%s\n' "$candidate"
            return 0
        fi
    done
    echo "Python 3.14 or newer with the venv module is required; tried: ${candidates[*]}." \
        "Install it, or select it with PYTHON=/path/to/python." >&2
    return 1
}

# Print the version of libvirt if its development headers are installed.
libvirt_version() {
    pkg-config --modversion libvirt 2>/dev/null || true
}
