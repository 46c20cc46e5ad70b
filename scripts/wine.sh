#!/bin/bash
# Run a Windows CPython under Wine, with this checkout installed in it: scripts/wine.sh -m pytest tests/storage_sqlite
# The first call sets it up in $WINDOWS. That needs wine, binutils and micromamba on x86-64 Linux, and `make test`'s .venv.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
host=$root/${VENV:-.venv}/bin/python
windows=${WINDOWS:-$root/${VENV:-.venv}/windows}
python=$windows/python
export WINEPREFIX="$windows/prefix" WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe='
export WINEPATH="Z:$python;Z:$python/Scripts;Z:$python/Library/bin"

install_python() {
    rm -rf "$python"
    micromamba create --quiet --yes --prefix "$python" --platform win-64 --override-channels -c conda-forge python=3.15
    rm -r "$python/lib"  # packages laid out for Linux, which Wine would confuse with Lib
    wine winecfg -v win10

    # Wine 8 lacks the WMI calls of platform, the CopyFile2 of shutil, and a library that extensions in Rust load.
    rm "$python/DLLs/_wmi.pyd"
    echo 'import _winapi; del _winapi.CopyFile2' > "$python/Lib/site-packages/wine.pth"
    library=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
    if [ ! -e "$library" ]; then
        printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' > "$windows/random.def"
        as -o "$windows/empty.o" /dev/null
        objcopy -O pe-x86-64 "$windows/empty.o"
        ld -m i386pep --shared -e 0 -o "$library" "$windows/empty.o" "$windows/random.def"
    fi
    wine "$python/python.exe" -m ensurepip
}

install_checkout() {
    rm -rf "$windows/ours"
    for name in core cli storage-sqlite storage-file storage-postgres websocket llm mcp a2a dashboard; do
        (cd "$root/converge-$name" && "$host" -c 'import sys, hatchling.build as b; b.build_editable(sys.argv[1])' "$windows/ours")
    done
    # NumPy 2 calls functions that Wine 8 lacks.
    set -- "$windows"/ours/*.whl hypothesis 'numpy<2' PyNaCl pytest pytest-asyncio pytest-timeout pytest-xdist
    # pip reads markers as on Linux here, so name what only Windows needs. The pip under Wine installs those that are required.
    "$host" -m pip download --quiet --platform win_amd64 --python-version 3.15 --only-binary :all: --dest "$windows/wheels" \
        "$@" colorama pywin32 tzdata
    wine "$python/python.exe" -m pip install --quiet --no-index --find-links "Z:$windows/wheels" "$@"
    wine "$python/python.exe" -m pip install --quiet --no-index --no-deps --force-reinstall "$windows"/ours/*.whl
}

wine() {
    command wine "$@" < /dev/null 2>&1 | cat  # a Python under Wine cannot use every file as a standard stream
}

set_up() {
    for program in wine micromamba ld; do
        type -P $program > /dev/null || { echo "$program not found; see 'make wine' in docs/contributing/tests.md"; exit 2; }
    done
    mkdir -p "$windows"
    [ -e "$python/Scripts/pip3.exe" ] || install_python
    install_checkout
    touch "$windows/installed"
}

if [ ! -e "$windows/installed" ] || [ -n "$(find "$root"/converge-*/pyproject.toml -newer "$windows/installed")" ]; then
    set_up >&2
fi
WINEDLLOVERRIDES+=';mountmgr.sys='  # asking this driver for the volume doubles the time of each stat
wine "$python/python.exe" "$@"
