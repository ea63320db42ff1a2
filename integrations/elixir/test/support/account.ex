# SPDX-License-Identifier: Apache-2.0
defmodule Account do
  @moduledoc "Hides a field, as a schema of Ecto does with `redact`."
  @derive {Inspect, except: [:password]}
  defstruct [:name, :password]
end

defmodule Account.Broken do
  @moduledoc "Raises when it is inspected."
  defstruct [:password]

  defimpl Inspect do
    def inspect(_struct, _options), do: raise("cannot be shown")
  end
end
