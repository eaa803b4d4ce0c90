-- The allow-list of what a script can reach. Returns a function that runs one script.
--
-- The limits are checked at each call, but not inside a function of C. So one of Lua's own functions
-- is listed only if it makes at most one pass over its arguments and its result between two calls.
-- Scripts use this state one after another, so all that they share is read-only.
local host, null = ...

-- The most values that fit on the stack of a function of C.
local MAX_RESULTS = 8000
-- The pieces that `gsub` collects before it joins them. Each takes 16 bytes.
local MAX_PIECES = 1024
-- The number of arguments that a function of C may parse as part of its call.
local MAX_UNCHARGED_ARGUMENTS = 8

-- Lua does not collect when an allocation is refused, and in small steps it falls behind long strings.
-- So it collects all garbage whenever the memory has grown by half.
collectgarbage("setstepmul", 0)
collectgarbage("setpause", 150)

local function allow(library, names, allowed)
  for name in string.gmatch(names, "%S+") do allowed[name] = assert(library[name]) end
  return allowed
end

-- Read-only tables

local is_read_only = {}

local function refuse_write() error("Attempt to modify a readonly table", 2) end

local function writable(target)
  if is_read_only[target] then refuse_write() end
  return target
end

local function read_only(contents)
  local proxy = {}
  is_read_only[proxy] = true
  return setmetatable(proxy, { __index = contents, __newindex = refuse_write, __metatable = proxy })
end

-- Errors

local function raise(ok, ...)
  if ok then return ... end
  error(..., 3)
end

-- The host returns its errors. It copies its arguments, so it gets a fixed number of them.
for name, call in pairs(host) do
  host[name] = function(a, b, c, d) return raise(call(a, b, c, d)) end
end

-- Returns the results of `pcall`, with an error as `handler` converts it. Lua's `xpcall` would run
-- the handler with the limits switched off.
local function caught(handler, ok, ...)
  if ok then return ok, ... end
  local cause = ...
  if cause == "not enough memory" or (type(cause) == "userdata" and cause ~= null) then
    host.out_of_memory()
  end
  return ok, (handler(cause))
end

local function error_text(cause)
  local text = type(cause) == "table" and rawget(cause, "err")
  return type(text) == "string" and text or cause
end

local function to_integer(value)
  local number = tonumber(value) or error("bad argument (number expected)", 3)
  if number >= -2 ^ 31 and number < 2 ^ 31 then return (math.modf(number)) end
  error("bad argument (number out of range)", 3)
end

-- Wraps a function that parses any number of strings as numbers. They can all be one long string.
local function charged(call)
  return function(...)
    if select("#", ...) > MAX_UNCHARGED_ARGUMENTS then
      for _, value in pairs({ ... }) do
        if type(value) == "string" then host.charge(#value) end
      end
    end
    return raise(caught(error_text, pcall(call, ...))) -- An error names the line of the script.
  end
end

-- string

local strings = allow(string, "byte len lower reverse sub upper", { find = host.find })
strings.char, strings.format = charged(string.char), charged(string.format)

function strings.rep(text, count) return text == "" and "" or string.rep(text, count) end

-- Converts the results of `host.search` to those of `match`.
local function captures(text, first, last, ...)
  if ... then return ... end
  return first and string.sub(text, first, last)
end

function strings.match(text, pattern, start)
  return captures(text, host.search(text, pattern, start))
end

function strings.gmatch(text, pattern)
  local start, length = 1, string.len(text)
  if string.sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end
  local function advance(first, last, ...)
    if not first then return end
    start = last < first and first + 1 or last + 1
    return captures(text, first, last, ...)
  end
  return function()
    if start <= length + 1 then return advance(host.search(text, pattern, start)) end
  end
end
strings.gfind = strings.gmatch

-- Returns a function from the results of `host.search` to their replacement.
local function replacer(text, with)
  if type(with) == "function" then return function(...) return with(captures(text, ...)) end end
  if type(with) == "table" then return function(...) return with[captures(text, ...)] end end
  if not string.find(with, "%", 1, true) then return function() return with end end
  return function(first, last, ...)
    local all = { [0] = string.sub(text, first, last), captures(text, first, last, ...) }
    return string.gsub(with, "%%(.)", function(escaped)
      local index = tonumber(escaped)
      return not index and escaped or all[index] or error("invalid capture index", 0)
    end)
  end
end

function strings.gsub(text, pattern, with, limit)
  limit = limit and to_integer(limit) or math.huge
  if string.sub(pattern, 1, 1) == "^" then limit = math.min(limit, 1) end
  local replacement, length = replacer(text, with), string.len(text)
  local result, pieces, copied, start, count = "", {}, 0, 1, 0
  local function replace(first, last, ...)
    if not first then return false end
    pieces[#pieces + 1] = string.sub(text, copied + 1, first - 1)
    pieces[#pieces + 1] = replacement(first, last, ...) or string.sub(text, first, last)
    copied, start, count = last, last < first and first + 1 or last + 1, count + 1
    return start <= length + 1
  end
  while count < limit and replace(host.search(text, pattern, start)) do
    if #pieces >= MAX_PIECES then result, pieces = result .. table.concat(pieces), {} end
  end
  return result .. table.concat(pieces) .. string.sub(text, copied + 1), count
end

getmetatable("").__index = strings
getmetatable("").__metatable = read_only({ __index = read_only(strings) })

-- table. One with a few holes can have a length of billions, so elements are moved in Lua.

local tables = allow(table, "concat foreach foreachi getn maxn", {})

function tables.insert(list, ...)
  if select("#", ...) ~= 2 then return table.insert(writable(list), ...) end
  local length, position, value = #writable(list), to_integer(...), select(2, ...)
  if position <= length then rawset(list, length + 1, rawget(list, length)) end
  for i = length, position + 1, -1 do list[i] = list[i - 1] end
  rawset(list, position, value)
end

function tables.remove(list, position)
  local length = table.getn(list)
  position = position and to_integer(position) or length
  if position < 1 or position > length then return end
  local value = list[position]
  for i = position, length - 1 do list[i] = list[i + 1] end
  list[length] = nil
  return value
end

function tables.sort(list, is_less)
  assert(#list < 2 ^ 30, "the list is too long") -- Lua adds two positions in 32 bits.
  table.sort(list, is_less or function(a, b) return a < b end)
end

-- math and bit. Lua's own generator is shared by the whole process.

local maths = allow(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp
  log log10 mod modf pi pow rad sin sinh sqrt tan tanh]], allow(host, "random randomseed", {}))
maths.max, maths.min = charged(math.max), charged(math.min)

local bit = allow(host, "arshift bnot bswap lshift rol ror rshift tobit tohex", {})
for name, operation in pairs(allow(host, "band bor bxor", {})) do
  bit[name] = function(result, ...)
    local rest, count = { ... }, select("#", ...)
    for i = 1, count do result = operation(result, rest[i]) end
    return count > 0 and result or host.tobit(result)
  end
end

-- redis

local execute -- Executes a command in the running script's transaction.

local redis = {
  sha1hex = host.sha1hex,
  status_reply = function(text) return { ok = text } end,
  -- The store replicates a script's writes, and has no log for its messages.
  replicate_commands = function() return true end,
  log = function() end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
}

function redis.error_reply(text)
  text = string.gsub(text, "^%-", "")
  return { err = string.find(text, " ", 1, true) and text or "ERR " .. text }
end

function redis.pcall(...)
  local args = { ... }
  for i = 1, select("#", ...) do
    local kind = type(args[i])
    if kind == "number" then
      args[i] = string.format("%.17g", args[i])
    elseif kind ~= "string" then
      return { err = "ERR Lua redis lib command arguments must be strings or integers" }
    end
  end
  return execute(args)
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

-- The globals

local globals = allow(_G, [[_VERSION assert error getmetatable ipairs next pairs rawequal rawget select
  tonumber tostring type]], {
  string = read_only(strings), table = read_only(tables), math = read_only(maths),
  bit = read_only(bit), redis = read_only(redis),
  cjson = read_only(allow(host, "decode encode", { null = null })),
  pcall = function(...) return caught(error_text, pcall(...)) end,
  xpcall = function(body, handler) return caught(handler, pcall(body)) end,
  rawset = function(target, ...) return rawset(writable(target), ...) end,
  setmetatable = function(target, ...) return setmetatable(writable(target), ...) end,
})

-- Lua's own check of the range overflows (CVE-2025-46817).
function globals.unpack(list, first, last)
  if not (first or last) then return unpack(list) end
  first, last = first and to_integer(first) or 1, last and to_integer(last) or #list
  if last - first >= MAX_RESULTS or last >= 2 ^ 31 - 1 then error("too many results to unpack", 2) end
  return unpack(list, first, last)
end

globals._G = read_only(setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
}))

local function uncaught(cause)
  if type(cause) ~= "table" then return "ERR " .. tostring(cause) end
  return type(error_text(cause)) == "string" and error_text(cause) or "ERR unknown error"
end

return function(script, digest, ...)
  globals.KEYS, globals.ARGV, execute = ...
  local ok, result = caught(uncaught, pcall(setfenv(script, globals._G)))
  if ok then return result end
  return { err = result .. " script: " .. digest }
end
