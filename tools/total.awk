# SPDX-License-Identifier: Apache-2.0
#
# Prints rows of the form `NAME N passed N failed N skipped N s', and then their total.
# Exits with 1 if a test failed.

{ print; passed += $(NF - 7); failed += $(NF - 5); skipped += $(NF - 3) }

END {
    printf "\n%d passed, %d failed%s\n", passed, failed, skipped ? ", " skipped " skipped" : ""
    exit failed > 0
}
