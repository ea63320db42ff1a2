# SPDX-License-Identifier: Apache-2.0
defmodule Model do
  @moduledoc """
  Decides whether the requests to one cart are linearizable, with the search of Wing and Gong.

  A request is `%{request: _, result: _, began: _, ended: _}`. One that was refused must have no
  effect. One whose outcome is open may take effect at any later time, or never.
  """

  def linearizable?(requests) do
    possible = Enum.reject(requests, &(outcome(&1.result) == :refused))
    search([{Enum.sort_by(possible, & &1.began), []}], MapSet.new())
  end

  def outcome({:ok, _items}), do: :ok
  def outcome({:error, {_step, :conflict}}), do: :refused
  def outcome({:error, {:start_failed, _cause}}), do: :refused
  def outcome({:error, _reason}), do: :open

  # Each entry of the stack has the requests that remain, and the items before them.
  defp search([], _seen), do: false

  defp search([{pending, items} | stack], seen) do
    answered = for %{result: {:ok, _}, ended: ended} <- pending, do: ended
    id = {Enum.map(pending, & &1.began), items}

    cond do
      answered == [] ->
        true

      id in seen ->
        search(stack, seen)

      true ->
        search(list_steps(pending, items, Enum.min(answered)) ++ stack, MapSet.put(seen, id))
    end
  end

  defp list_steps(pending, items, first_end) do
    for next <- Enum.take_while(pending, &(&1.began < first_end)), fits?(next, items) do
      {List.delete(pending, next), execute(next.request, items)}
    end
  end

  defp fits?(%{result: {:ok, reply}}, items), do: reply == items
  # An open request that changes nothing explains nothing.
  defp fits?(%{request: request}, items), do: execute(request, items) != items

  defp execute(:items, items), do: items
  defp execute({:add, item}, items), do: [item | items]
  defp execute({:remove, item}, items), do: items -- [item]
  defp execute(:check_out, _items), do: []
end
