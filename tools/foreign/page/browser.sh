#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Sourced after common.sh. Writes the script `browser', which page_browser.erl runs.
# shellcheck disable=SC2154 # common.sh sets the variables

# Libraries and fonts that the system lacks were unpacked with the browser.
write_browser_script() {
    local libraries=("$debian"/{usr/,}lib/*-linux-gnu* "$debian"/usr/lib/*-linux-gnu*/pulseaudio)
    echo "<fontconfig><dir>$debian/usr/share/fonts</dir><cachedir>$work/fonts</cachedir></fontconfig>" >fonts.conf
    # Chromium's sandbox does not run as root. The DevTools pipe is on the descriptors 3 and 4.
    cat >browser <<END
#!/bin/sh
export LD_LIBRARY_PATH='$(IFS=: && echo "${libraries[*]}")' FONTCONFIG_FILE='$work/fonts.conf'
exec '$debian/usr/lib/chromium/chromium-headless-shell' --no-sandbox --disable-gpu --user-data-dir='$work/profile' \\
    --remote-debugging-pipe 3<&0 4>&1 </dev/null >'$work/browser.output' 2>&1
END
    chmod +x browser
}

write_browser_script
