-- Calls the functions that the sandbox replaces with arguments drawn from `seed`, and returns a line
-- for each call.
local function below(bound)
  seed = seed * 48271 % 2147483647
  return seed % bound
end

local function draw(items, most)
  local text = ""
  for _ = 1, below(most + 1) do text = text .. items[1 + below(#items)] end
  return text
end

local BYTES = { "a", "a", "a", "b", "b", "Z", "1", " ", "\v", "(", ")", "]", "-", "^", "%", "\0", "\200" }
local ITEMS = {
  "a", "b", ".", ".", "*", "*", "+", "-", "?", "^", "$", "(", ")", "()", "(.)", "(a*)", "(.-)", "((.)b?)",
  "[", "[^", "]", "]", "[a-b]", "[^%s]", "[]-]", "[!-%%]", "%", "%a", "%c", "%D", "%l", "%p", "%S", "%u", "%w",
  "%x", "%z", "%1", "%2", "%b", "%b()", "%baa", "%f", "%f[%w]", "%f[%z]", "\0",
}

local function show(...)
  local text = ""
  for i = 1, select("#", ...) do text = text .. tostring((select(i, ...))) .. "|" end
  return text
end

local lines = {}
local function record(name, call, ...)
  local function outcome(ok, ...) return ok and show(...) or "error" end
  lines[#lines + 1] = name .. "=>" .. outcome(pcall(call, ...))
end

for _ = 1, 200 do
  local text, pattern, number = draw(BYTES, 10), draw(ITEMS, 5), below(2) == 0 and below(24) - 12 or nil
  local with = draw({ "x", "%0", "%1", "%2", "%%", "%x" }, 2)
  local case = show(text, pattern, number, with)
  record(case .. "find", string.find, text, pattern, number, below(8) == 0)
  record(case .. "match", string.match, text, pattern, number)
  record(case .. "gsub function", string.gsub, text, pattern, show)
  -- Lua overlooks an unfinished capture that the replacement does not use.
  if pcall(string.match, text, pattern) then
    record(case .. "gsub", string.gsub, text, pattern, with, number)
    record(case .. "gsub table", string.gsub, text, pattern, { 5, a = "x", b = false, Z = true })
  end
  record(case .. "gmatch", function()
    local all = ""
    for first, second in text:gmatch(pattern) do all = all .. show(first, second) end
    return all
  end)
  local list = { text:byte(1, -1) }
  record(case .. "remove", table.remove, list, number)
  record(case .. "insert", table.insert, list, number, 0)
  record(case .. "unpack", unpack, list, number and -2, number)
end
return lines
