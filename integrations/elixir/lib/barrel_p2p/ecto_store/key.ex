# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Key do
  @moduledoc """
  Writes the names and keys of entities as the text by which `BarrelP2P.EctoStore` finds a row.

  | term | text |
  |---|---|
  | an integer | `42` |
  | a binary | `"ada@example.com"` |
  | an atom | `:carts` |
  | a tuple, list or map of these | `{:shop,42}`, `[1,2]`, `%{:id=>7}` |

  Bytes that could be ambiguous or unprintable are written as in a URL, such as `%22`.

  This is a stored format, and must never change. Neither `inspect/1` nor `term_to_binary/1` would
  do: their results differ between releases, and a key would look new after an upgrade.
  """

  @doc "Returns the text of a term. Different terms have different texts."
  @spec encode(term(), pos_integer()) ::
          {:ok, String.t()} | {:error, {:unsupported_key, String.t()}}
  def encode(term, max_bytes) do
    case to_text(term) do
      text when byte_size(text) <= max_bytes -> {:ok, text}
      _text -> {:error, {:unsupported_key, "its text is longer than #{max_bytes} bytes"}}
    end
  catch
    :unsupported ->
      {:error, {:unsupported_key, "use only integers, binaries, atoms, tuples, lists and maps"}}
  end

  @doc "Returns the term of a text that `encode/2` has made."
  @spec decode(String.t()) :: term()
  def decode(text) do
    {term, ""} = parse(text)
    term
  end

  defp parse(~s(") <> text) do
    [escaped, rest] = :binary.split(text, ~s("))
    {URI.decode(escaped), rest}
  end

  defp parse(":" <> text) do
    [escaped | _] = :binary.split(text, [",", "}", "]", "="])
    {String.to_atom(URI.decode(escaped)), String.replace_prefix(text, escaped, "")}
  end

  defp parse("{" <> text) do
    {terms, rest} = parse_items(text, ?}, &parse/1, [])
    {List.to_tuple(terms), rest}
  end

  defp parse("[" <> text), do: parse_items(text, ?], &parse/1, [])

  defp parse("%{" <> text) do
    {pairs, rest} = parse_items(text, ?}, &parse_pair/1, [])
    {Map.new(pairs), rest}
  end

  defp parse(text), do: Integer.parse(text)

  defp parse_items(<<last, rest::binary>>, last, _parse, items), do: {Enum.reverse(items), rest}
  defp parse_items("," <> text, last, parse, items), do: parse_items(text, last, parse, items)

  defp parse_items(text, last, parse, items) do
    {item, rest} = parse.(text)
    parse_items(rest, last, parse, [item | items])
  end

  defp parse_pair(text) do
    {key, "=>" <> rest} = parse(text)
    {value, rest} = parse(rest)
    {{key, value}, rest}
  end

  defp to_text(integer) when is_integer(integer), do: Integer.to_string(integer)
  defp to_text(binary) when is_binary(binary), do: ~s("#{URI.encode(binary, &in_binary?/1)}")
  defp to_text(atom) when is_atom(atom), do: ":" <> URI.encode(Atom.to_string(atom), &in_atom?/1)
  defp to_text(tuple) when is_tuple(tuple), do: "{#{join(Tuple.to_list(tuple))}}"
  # `length/1` fails in a guard for an improper list.
  defp to_text(list) when length(list) >= 0, do: "[#{join(list)}]"

  defp to_text(map) when is_map(map) do
    pairs = for {key, value} <- Map.to_list(map), do: to_text(key) <> "=>" <> to_text(value)
    "%{" <> Enum.join(Enum.sort(pairs), ",") <> "}"
  end

  defp to_text(_other), do: throw(:unsupported)

  defp join(terms), do: Enum.map_join(terms, ",", &to_text/1)

  defp in_binary?(byte), do: byte in ?\s..?~ and byte not in [?", ?%]

  defp in_atom?(byte), do: byte in ?a..?z or byte in ?A..?Z or byte in ?0..?9 or byte in ~c"_.@"
end
