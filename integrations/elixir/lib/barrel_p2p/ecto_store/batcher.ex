# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Batcher do
  @moduledoc false
  # Group commit: lets the requests of different keys share a statement.
  #
  # Each table has a lane for each kind of statement:
  #
  #     idle --- a request ---> sending --- has ended, with many callers ---> gathering
  #       ^                      |    ^                                           |
  #       +--- nothing waits ----+    +-- as many wait again, or a delay is over -+
  #
  # While a lane has few callers, each request goes at once. Otherwise it joins the next batch. That also
  # goes when it is full, or when the last one is overdue, so several can be on their way. No request
  # joins a statement that has been sent, so a read sees each write that ended before it began.
  #
  # Like the limiter, the process of a Repo starts with the first request.
  use GenServer

  alias BarrelP2P.EctoStore.{Limiter, Table}

  @type lane :: {module(), kind :: atom()}

  @doc "Sends the statements of a batch, and returns a result for each request."
  @callback send_batch(Table.t(), kind :: atom(), requests :: [term(), ...]) :: [term(), ...]

  # A batch ends with the request that reaches this size. The overhead of each also limits their number.
  @batch_bytes 256 * 1024
  @request_bytes 256
  # PostgreSQL compresses the states of a statement on one core, so larger ones gain nothing.
  @max_shared_bytes 32 * 1024
  # The longest wait for the statement of other keys, as on a slow disk or a connection that hangs.
  @overdue_ms 20
  # Like `commit_siblings` and `commit_delay` of PostgreSQL. Fewer callers would only take turns.
  # Without the delay, more would form two halves that do so, and need twice the statements.
  @siblings 5
  @delay_ms 1

  @idle %{phase: :idle, sent: %{}, tag: nil, timer: nil, waiting: [], count: 0, bytes: 0}

  @doc """
  Returns the result of a request with `bytes` of parameters, or the error of the limiter. Returns
  `:unanswered` if the process that sends it was killed.
  """
  @spec run(Table.t(), lane(), term(), non_neg_integer()) :: term()
  # In the sandbox, the process that sends a statement decides which test's rows it sees.
  def run(table, lane, request, bytes) when table.sandbox? or bytes > @max_shared_bytes do
    run_alone(table, lane, request)
  end

  def run(table, lane, request, bytes) do
    server = Limiter.find_or_start(__MODULE__, table.batcher, %{})

    try do
      GenServer.call(server, {{table, lane}, request, bytes}, :infinity)
    catch
      :exit, _reason -> :unanswered
    else
      {:done, result} ->
        result

      {:alone, ended} ->
        result = run_alone(table, lane, request)
        send(server, ended)
        result
    end
  end

  @doc "Like `run/4`, with a statement of its own that the caller sends."
  @spec run_alone(Table.t(), lane(), term()) :: term()
  def run_alone(table, {module, kind}, request) do
    Table.in_turn(table, fn -> hd(module.send_batch(table, kind, [request])) end)
  end

  # The state has each lane that is not idle. `sent` has the size of each batch on its way, by its tag.
  # `tag` and `timer` belong to the last one. `waiting` is the next batch, newest first, with its
  # `count` and its `bytes`.
  @impl true
  def init(lanes), do: {:ok, lanes}

  @impl true
  def handle_call({id, request, bytes}, from, lanes) do
    lane = add_request(Map.get(lanes, id, @idle), {from, request}, bytes)

    cond do
      count_callers(lane) < @siblings -> {:noreply, start_batch(lanes, id, lane)}
      due?(lane) -> {:noreply, advance(lanes, id, lane)}
      true -> {:noreply, Map.put(lanes, id, lane)}
    end
  end

  @impl true
  def handle_info({event, id, tag}, lanes) do
    case lanes do
      %{^id => %{tag: ^tag} = lane} -> {:noreply, handle_event(event, lanes, id, lane)}
      %{^id => lane} -> {:noreply, %{lanes | id => %{lane | sent: Map.delete(lane.sent, tag)}}}
      %{} -> {:noreply, lanes}
    end
  end

  defp add_request(lane, entry, bytes) do
    bytes = lane.bytes + @request_bytes + bytes
    %{lane | waiting: [entry | lane.waiting], count: lane.count + 1, bytes: bytes}
  end

  defp count_callers(%{phase: {:gathering, expected}}), do: expected
  defp count_callers(lane), do: lane.count + Enum.sum(Map.values(lane.sent))

  defp due?(lane), do: lane.bytes >= @batch_bytes or lane.phase == {:gathering, lane.count}

  # The callers of a batch that has ended are expected to come again.
  defp handle_event(event, lanes, id, lane) do
    callers = count_callers(lane)

    if event == :ended and lane.phase == :sending and callers >= @siblings do
      cancel_timer(lane)
      timer = Process.send_after(self(), {:due, id, lane.tag}, @delay_ms)
      Map.put(lanes, id, %{lane | phase: {:gathering, callers}, timer: timer})
    else
      advance(lanes, id, lane)
    end
  end

  # Forgets the earlier batches, which may never end.
  defp advance(lanes, id, lane), do: start_batch(lanes, id, %{lane | sent: %{}})

  defp start_batch(lanes, id, %{waiting: []} = lane) do
    cancel_timer(lane)
    Map.delete(lanes, id)
  end

  defp start_batch(lanes, id, lane) do
    cancel_timer(lane)
    tag = make_ref()
    start_sender(Enum.reverse(lane.waiting), id, {:ended, id, tag})
    timer = Process.send_after(self(), {:due, id, tag}, @overdue_ms)
    sent = Map.put(lane.sent, tag, lane.count)
    Map.put(lanes, id, %{@idle | phase: :sending, sent: sent, tag: tag, timer: timer})
  end

  defp cancel_timer(%{phase: :idle}), do: false
  defp cancel_timer(lane), do: Process.cancel_timer(lane.timer)

  defp start_sender([{from, _request}], _id, ended), do: GenServer.reply(from, {:alone, ended})

  defp start_sender(batch, {table, lane}, ended) do
    server = self()

    spawn_link(fn ->
      replies = send_in_turn(table, lane, batch)
      send(server, ended)
      for {from, result} <- replies, do: GenServer.reply(from, {:done, result})
    end)
  rescue
    SystemLimitError -> for {from, _request} <- batch, do: GenServer.reply(from, {:alone, ended})
  end

  defp send_in_turn(table, lane, batch) do
    with {:error, _} = error <- Table.in_turn(table, fn -> send_living(table, lane, batch) end) do
      for {from, _request} <- batch, do: {from, error}
    end
  end

  # The write of an entity that was killed while it waited could overtake that of its successor.
  defp send_living(table, {module, kind}, batch) do
    case Enum.unzip(for {{pid, _tag}, _} = entry <- batch, Process.alive?(pid), do: entry) do
      {[], []} -> []
      {callers, requests} -> Enum.zip(callers, module.send_batch(table, kind, requests))
    end
  end
end
