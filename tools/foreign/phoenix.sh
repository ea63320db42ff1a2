#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Follows the first page of the manual with a Phoenix application, on machines that have one DNS name and no volumes. The
# cart of README.md is in PostgreSQL, behind PgBouncer. It then goes through a deploy, a kill and a netsplit under steady
# writes, and phoenix/wakes.sh continues with timers and connectors. A machine is called by the last number of its address, and no number is used twice.
#
# FOREIGN_PICTURES names a directory for the pictures of the live page.
. "$(dirname -- "$0")/common.sh"
. "$root/tools/foreign/page/browser.sh"

first=docs/how-to/first-cluster.md
store=docs/how-to/entities-in-postgresql.md
origin=https://github.com/barrel-p2p/barrel_p2p
network=198.51.100
customers=(1 2 3 4 5 6 7 8)
postgres=$debian/usr/lib/postgresql/15/bin
export MIX_REBAR3=$FOREIGN_REBAR3 PATH=${FOREIGN_ELIXIR:-$debian/usr/lib/elixir/bin}:$PATH
export SECRET_KEY_BASE=$secret DATABASE_URL=ecto://shop@$network.1/postgres

await() {
    local end=$((SECONDS + deadline))
    until "$@" >"$work/await.log" 2>&1; do
        [ $SECONDS -lt $end ] || { echo "never true: $*" && cat "$work/await.log" && false; }
        sleep 0.2
    done
}

start_postgres() {
    as_user "$postgres/postgres" -D "$work/database" -h "$network.1" -k '' >>"$work/postgres.output" 2>&1 &
}

start_database() {
    ip link add switch type bridge
    ip address add "$network.1/24" dev switch
    ip link set switch up
    as_user "$postgres/initdb" --no-sync --auth=trust --username=shop database
    echo "host all shop $network.0/24 trust" >>database/pg_hba.conf
    start_postgres
    echo '"shop" ""' >users
    printf '%s\n' '[databases]' "postgres = host=$network.1" '[pgbouncer]' "listen_addr = $network.1" 'unix_socket_dir =' \
        'auth_type = trust' 'auth_file = users' 'pool_mode = transaction' 'default_pool_size = 3' 'query_wait_timeout = 1' \
        >pgbouncer.ini
    as_user "$debian/usr/sbin/pgbouncer" pgbouncer.ini >pgbouncer.output 2>&1 &
    await as_user "$postgres/psql" -h "$network.1" -p 6432 -U shop postgres -c 'SELECT 1'
}

# Of the libraries, only the compiled files are known. So they are in ERL_LIBS, and not among the dependencies.
copy_libraries() {
    local dir
    mkdir libraries
    for dir in "$PHOENIX_LIBS"/*/; do
        case $(basename "$dir") in barrel_p2p* | my_app) ;; *) cp -RL "$dir" libraries ;; esac
    done
}

write_project() {
    local dependencies
    mkdir -p repository/integrations
    cp -R "$root/integrations/elixir" repository/integrations
    make_repository
    git config --global "url.file://$work/repository.insteadOf" $origin
    dependencies="$(sample $first '{:barrel_p2p,'), $(sample docs/how-to/elixir.md '{:barrel_p2p_elixir,')"
    mkdir -p my_app/{config,lib,test,priv/repo/migrations}
    cd my_app
    # A copy of conda's `crypto' does not find its OpenSSL.
    cat >mix.exs <<END
defmodule MyApp.MixProject do
  use Mix.Project
  def project, do: [app: :my_app, version: "0.1.0", prune_code_paths: false, releases: [my_app: [include_erts: false]],
    deps: [${dependencies//"file://$work/repository"/$origin}]]
  def application, do: [mod: {MyApp.Application, []},
    extra_applications: [:logger, :jason, :phoenix, :bandit, :ecto_sql, :postgrex]]
end
END
    cat >lib/application.ex <<END
defmodule MyApp.Application do
  use Application
  def start(_type, _arguments) do
    $(sample $store 'children =')
    store = [store: {BarrelP2P.EctoStore, MyApp.Repo}]
    children = List.flatten(List.insert_at(children, 1, [{MyApp.Game, store}, {MyApp.Connector, store}]))
    Supervisor.start_link([{Phoenix.PubSub, name: MyApp.PubSub} | children], strategy: :one_for_one)
  end
end
END
    cp "$root/tools/foreign/phoenix/web.ex" lib
    cp "$root/tools/foreign/phoenix/runtime.exs" config
    sample docs/how-to/live-page.md 'BarrelP2P.Plug' >"$work/scope"
    sed "/# SAMPLE/r $work/scope" "$root/tools/foreign/phoenix/router.ex.in" >lib/router.ex
    sample README.md 'defmodule MyApp.Cart' >lib/cart.ex
    sample docs/concepts/wakes.md 'defmodule MyApp.Game' >lib/game.ex
    sample docs/concepts/wakes.md 'defmodule MyApp.Connector' >lib/connector.ex
    sample $store 'use Ecto.Migration' >priv/repo/migrations/1_add_entities.exs
}

# follow TEXT: runs that block of the first page in this shell.
follow() {
    local block
    block=$(sample $first "$1")
    eval "$block"
}

install_and_migrate() {
    follow 'mix barrel_p2p.install'
    mix ecto.migrate -r MyApp.Repo
    mix ecto.rollback -r MyApp.Repo
    mix ecto.migrate -r MyApp.Repo
}

# write_test MODULE ASYNC BODY: with the set-up of Phoenix's DataCase.
write_test() {
    cat >"test/$1_test.exs" <<END
defmodule $1Test do
  use ExUnit.Case, async: $2
  setup tags do
    owner = Ecto.Adapters.SQL.Sandbox.start_owner!(MyApp.Repo, shared: not tags[:async])
    on_exit(fn -> Ecto.Adapters.SQL.Sandbox.stop_owner(owner) end)
  end
  $3
end
END
}

passes_in_the_sandbox() {
    echo 'ExUnit.start(); Ecto.Adapters.SQL.Sandbox.mode(MyApp.Repo, :manual)' >test/test_helper.exs
    write_test Shared false "$(sample $store 'takes an item')
        test \"README.md\" do $(sample README.md ':ok = MyApp.Cart') end"
    write_test First true "$(sample $store 'takes an item')"
    write_test Second true "$(sample $store 'takes an item')"
    exits 0 mix test
    output_has "4 tests, 0 failures"
    output_lacks "[notice]" "[warning]" "[error]"
    prints 0 as_user "$postgres/psql" -h "$network.1" -U shop postgres -Atc 'SELECT count(*) FROM barrel_p2p_entities'
}

build_and_create_token() {
    follow 'MIX_ENV=prod mix release'
    follow 'authority init'
    follow '--contact my-app.internal'
}

# on MACHINE COMMAND...: in the directory of its release.
on() {
    local home=$work/machine$1
    HOME=$home TMPDIR=$home/run XDG_RUNTIME_DIR=$home/run DATABASE_URL=ecto://shop@$network.1:6432/postgres \
        BARREL_P2P_TOKEN=$(cat "$work/home/my_app.token") \
        nsenter --target "$(cat "$home/holder")" --net --uts --wd="$home/my_app" "${@:2}"
}

# The file has one inode, because it is mounted as /etc/hosts.
update_dns() {
    { echo "127.0.0.1 localhost" && find "$work/listed" -type f -printf "$network.%f my-app.internal\n"; } >"$work/hosts"
}

has_own_network() {
    [ "$(readlink "/proc/$1/ns/net")" != "$(readlink /proc/self/ns/net)" ]
}

create_machine() {
    local home=$work/machine$1
    mkdir -p -m 700 "$home" "$home/run"
    cp -a "$work/my_app/_build/prod/rel/my_app" "$home"
    unshare --net --uts sleep infinity &
    echo $! >"$home/holder"
    await has_own_network $!
    ip link add "port$1" master switch up type veth peer name eth0 netns $!
    on "$1" sh -ec "hostname web$1; ip link set lo up; ip address add $network.$1/24 dev eth0; ip link set eth0 up"
    touch "$work/listed/$1"
    update_dns
}

boot() {
    on "$1" env PHX_SERVER=true bin/my_app start >>"$work/web$1.output" 2>&1 &
}

# The writers use a machine when it passes the health check of the application.
add_to_balancer() {
    await curl -fsS "http://$network.$1:4000/login"
    touch "$work/serving/$1"
}

# start MACHINE...
start() {
    local machine
    for machine; do create_machine "$machine"; done
    for machine; do boot "$machine"; done
    for machine; do add_to_balancer "$machine"; done
}

# signal MACHINE SIGNAL: returns when its VM has ended.
signal() {
    local pid
    pid=$(on "$1" bin/my_app pid)
    rm "$work/serving/$1"
    [ "$2" = KILL ] || await_writes 16
    kill "-$2" "$pid"
    await_exit "$pid"
}

# remove MACHINE SIGNAL
remove() {
    signal "$1" "$2"
    remove_machine "$1"
}

remove_machine() {
    ip link delete "port$1"
    rm -r "$work/listed/$1" "$work/machine$1"
    update_dns
}

# has_members MACHINE COUNT
has_members() {
    [ "$(on "$1" bin/barrel_p2p members | grep -c ' up ')" -eq "$2" ]
}

# are_a_cluster MACHINE...
are_a_cluster() {
    local machine
    for machine; do
        await has_members "$machine" $#
        await on "$machine" bin/barrel_p2p ready
    done
}

forms_a_cluster() {
    start 11 12 13
    are_a_cluster 11 12 13
    await prints "nothing is wrong" on 11 bin/barrel_p2p doctor
    prints 2 on 11 bin/my_app rpc 'IO.puts(length(Node.list()))'
    prints :hello on 11 bin/my_app rpc 'Phoenix.PubSub.subscribe(MyApp.PubSub, "t")
        :erpc.call(hd(Node.list()), Phoenix.PubSub, :broadcast, [MyApp.PubSub, "t", :hello])
        receive do: (message -> IO.inspect(message))'
}

# By itself, Ecto would drop most of these requests.
serves_a_burst() {
    exits 0 on 11 bin/my_app rpc 'add = fn key -> MyApp.Cart.call({:burst, key}, {:add, :tea}) end
        stream = Task.async_stream(1..5000, add, max_concurrency: 5000, timeout: :infinity)
        5000 = Enum.count(stream, &(&1 == {:ok, :ok}))'
}

# write WRITER: adds new items to random carts through random machines, and notes each answer.
write() {
    local count=0 machines machine answer
    until [ -f "$work/finished" ]; do
        machines=("$work"/serving/*)
        machine=${machines[RANDOM % ${#machines[@]}]##*/}
        count=$((count + 1))
        answer=$(curl -sS -m 20 -X POST "http://$network.$machine:4000/carts/${customers[RANDOM % ${#customers[@]}]}/$1-$count" 2>&1) || true
        echo "$1-$count $machine ${answer//$'\n'/ }" >>"$work/answers"
        sleep 0.1
    done
}

# has_writes COUNT MACHINE
has_writes() {
    [ "$(grep -c " $2 ok$" "$work/answers")" -ge "$1" ]
}

# await_writes COUNT [MACHINE]: waits for that many further acknowledged writes.
await_writes() {
    local machine=${2:-'[0-9]*'}
    await has_writes $(($1 + $(grep -c " $machine ok$" "$work/answers" || true))) "$machine"
}

# A node that stops ends the response of a viewer in good order. Otherwise its web server would wait, and then cut it.
survives_a_deploy() {
    local machine viewer
    curl -fsS -c "$work/cookies" "http://$network.11:4000/login"
    curl -fsSN -b "$work/cookies" -o "$work/frames" "http://$network.11:4000/admin/cluster/live" &
    viewer=$!
    await test -s "$work/frames"
    for machine in 11 12 13; do
        start $((machine + 10))
        await_writes 10 $((machine + 10))
        remove $machine TERM
    done
    wait $viewer
    are_a_cluster 21 22 23
    exits 1 grep -v ' ok$' "$work/answers"
    await prints "nothing is wrong" on 21 bin/barrel_p2p doctor
}

# shows NAME MACHINE CONDITION
shows() {
    ERL_LIBS=$library erl -noinput -pa "$work" -run mounted_checks main "$work/browser" "http://$network.$2:4000/login" "$3" \
        "${FOREIGN_PICTURES:-$work}/$1.png"
}

page_needs_the_login() {
    local path
    for path in '' / /page.js /live; do
        prints 401 curl -s -o /dev/null -w '%{http_code}' "http://$network.21:4000/admin/cluster$path"
    done
}

# drop MACHINE MATCH: it silently drops the datagrams that arrive and match.
drop() {
    on "$1" nft "add table inet split; add chain inet split in { type filter hook input priority 0; }"
    on "$1" nft "add rule inet split in $2 meta l4proto udp drop"
}

# All machines still reach the database and the writers.
writes_on_both_sides() {
    drop 23 ""
    drop 21 "ip saddr $network.23"
    drop 22 "ip saddr $network.23"
    await has_members 23 1
    await has_members 21 2
    await_writes 40 23
    await_writes 40 21
    grep -q conflict "$work/answers"
}

heals() {
    local machine
    for machine in 21 22 23; do on $machine nft delete table inet split; done
    are_a_cluster 21 22 23
    await_writes 50
}

survives_a_kill() {
    remove 21 KILL
    await_writes 50
    start 31
    are_a_cluster 22 23 31
    await_writes 20 31
}

# has_failures COUNT: those of the database.
has_failures() {
    [ "$(grep -c :database "$work/answers")" -ge "$1" ]
}

# A node that became unready would also lose the requests that need no database.
survives_a_crash_of_the_database() {
    local pid machine
    pid=$(head -n 1 "$work/database/postmaster.pid")
    kill -QUIT "$pid"
    await_exit "$pid"
    await has_failures 40
    for machine in 22 23 31; do on $machine bin/barrel_p2p ready; done
    start_postgres
    for machine in 22 23 31; do await_writes 20 $machine; done
}

# A container that restarts in place still has its files, which know voters that will never return.
survives_the_loss_of_all_nodes() {
    signal 22 KILL
    remove 23 KILL
    remove 31 KILL
    boot 22
    start 41 42
    add_to_balancer 22
    are_a_cluster 22 41 42
}

has_each_acknowledged_item_once() {
    local customer
    for customer in "${customers[@]}"; do curl -fsS "http://$network.41:4000/carts/$customer"; done | sort >"$work/stored"
    prints "" uniq -d "$work/stored"
    grep ' ok$' "$work/answers" | cut -d ' ' -f 1 | sort >"$work/acknowledged"
    prints "" comm -23 "$work/acknowledged" "$work/stored"
    grep conflict "$work/answers" | cut -d ' ' -f 1 | sort >"$work/refused"
    prints "" comm -12 "$work/refused" "$work/stored"
}

mkdir listed serving
update_dns
mount --bind hosts /etc/hosts
copy_libraries
export ERL_LIBS=$work/libraries
require "phoenix: PostgreSQL and PgBouncer start" start_database
require "phoenix: the checks compile" erlc -Werror "$root"/tools/foreign/{page/page_browser,phoenix/mounted_checks}.erl
require "phoenix: the project is written" write_project
cd my_app
require "phoenix: the installer and the migration run, with $(list_versions phoenix plug bandit ecto ecto_sql postgrex)" \
    install_and_migrate
check "phoenix: the carts work in Ecto's sandbox" passes_in_the_sandbox
require "phoenix: the release is built, and has a token" build_and_create_token
unset ERL_LIBS
require "phoenix: three machines with one DNS name form a cluster" forms_a_cluster
check "phoenix: 5,000 carts start at once" serves_a_burst

touch "$work/answers"
writers=()
for writer in a b c d; do
    write $writer &
    writers+=($!)
done
require "phoenix: a rolling deploy fails no write" survives_a_deploy
check "phoenix: the page needs the login" page_needs_the_login
check "phoenix: the page shows a healthy cluster" shows healthy 21 \
    "health.className === 'good' && document.querySelectorAll('#graph .node:not(.unreachable)').length === 3"
require "phoenix: both sides of a netsplit write" writes_on_both_sides
check "phoenix: the page shows the lost node, and its event" shows lost 21 \
    "document.querySelector('#graph .unreachable') && events.textContent.includes('web23 is down')"
require "phoenix: the netsplit heals" heals
require "phoenix: a killed machine is replaced" survives_a_kill
require "phoenix: the nodes stay ready while the database is down" survives_a_crash_of_the_database
touch "$work/finished"
wait "${writers[@]}"
require "phoenix: all machines are killed, and only one keeps its files" survives_the_loss_of_all_nodes
check "phoenix: each of $(grep -c ' ok$' "$work/answers") acknowledged items is stored once" has_each_acknowledged_item_once
cut -d ' ' -f 3-4 "$work/answers" | sort | uniq -c
. "$root/tools/foreign/phoenix/wakes.sh"
