-- Runs a script with only the globals that are listed here, and returns its result.
-- It cannot load code, start a coroutine or set a finalizer, so the limits always reach it.
local script, host = ...

-- No real list is longer: it would not fit into the memory. A sparse table can claim to be.
local MAX_LIST_LENGTH = 2 ^ 20

-- The script can change the libraries' tables, so this file keeps what it needs from them.
local abs, find, format, gsub, rep = math.abs, string.find, string.format, string.gsub, string.rep

-- A limit must end the script, so `pcall` passes it on.
local function caught(ok, ...)
  if not ok and host.must_stop(type((...)) == "table" and "" or tostring((...))) then
    error("stopped", 0)
  end
  return ok, ...
end

local function try(...)
  return caught(pcall(...))
end

-- The limits do not reach into a function of C. So those that can run long check their arguments.
for _, name in ipairs({ "find", "match", "gmatch", "gfind", "gsub" }) do
  local original = string[name]
  string[name] = function(text, pattern, ...)
    local replacement = name == "gsub" and type((...)) == "string" and #(...) or 0
    host.check_match(text, pattern, name == "find" and not not (select(2, ...)), replacement)
    return original(text, pattern, ...)
  end
end
for _, name in ipairs({ "insert", "remove", "sort" }) do
  local original = table[name]
  table[name] = function(list, ...)
    assert(#list <= MAX_LIST_LENGTH, "the list is too long")
    if name == "insert" and select("#", ...) == 2 then
      assert(abs((...)) <= MAX_LIST_LENGTH, "position out of bounds")
    end
    return original(list, ...)
  end
end
local sort = table.sort
table.sort = function(list, is_less)
  return sort(list, function(a, b)
    if is_less then return (is_less(a, b)) end
    return a < b
  end)
end
string.rep = function(text, count) return text == "" and "" or rep(text, count) end
string.dump = nil

local function protected_call(...)
  local args = { ... }
  for i = 1, select("#", ...) do
    if type(args[i]) == "number" then
      args[i] = format("%.17g", args[i])
    elseif type(args[i]) ~= "string" then
      return { err = "ERR Lua redis lib command arguments must be strings or integers" }
    end
  end
  return host.call(unpack(args))
end

local redis = {
  pcall = protected_call,
  call = function(...)
    local reply = protected_call(...)
    if type(reply) == "table" and reply.err then
      error(reply)
    end
    return reply
  end,
  error_reply = function(text)
    text = gsub(text, "^%-", "")
    return { err = find(text, " ", 1, true) and text or "ERR " .. text }
  end,
  status_reply = function(text) return { ok = text } end,
  sha1hex = host.sha1hex,
  -- The store replicates a script's writes, and has no log for its messages.
  replicate_commands = function() return true end,
  log = function() end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
}

local globals = {
  KEYS = host.KEYS, ARGV = host.ARGV, redis = redis, cjson = host.cjson, bit = host.bit,
  string = string, table = table, math = math, _VERSION = _VERSION,
  assert = assert, error = error, ipairs = ipairs, next = next, pairs = pairs, select = select,
  rawequal = rawequal, rawget = rawget, rawset = rawset, setmetatable = setmetatable,
  tonumber = tonumber, tostring = tostring, type = type, pcall = try,
  -- The metatables of the host's errors are not for scripts.
  getmetatable = function(value) return type(value) == "table" and getmetatable(value) or nil end,
  -- Lua would run the handler of a limit's error with the limits switched off.
  xpcall = function(body, handler)
    local function finish(ok, ...)
      if ok then return ok, ... end
      return ok, handler((...))
    end
    return finish(try(body))
  end,
  -- Lua's own check of the range can overflow.
  unpack = function(list, first, last)
    first, last = first or 1, last or #list
    assert(abs(first) + abs(last) < MAX_LIST_LENGTH, "too many results to unpack")
    return unpack(list, first, last)
  end,
}
globals._G = globals
setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

local ok, result = try(setfenv(script, globals))
if ok then
  return result
end
local message = type(result) == "table" and rawget(result, "err") or "ERR " .. tostring(result)
return { err = tostring(message) .. " script: " .. host.digest }
