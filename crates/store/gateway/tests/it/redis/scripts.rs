//! Lua scripts: their replies, their transaction, and the sandbox.
#![cfg(feature = "scripts")]

use futures_util::future::join_all;

use super::{check, start};
use crate::{
    fixture::within_timeout,
    redis_client::{Redis, encode},
};

async fn eval(redis: &mut Redis, script: &str) -> String {
    redis.send(&encode(&["eval", script, "0"])).await;
    redis.reply().await.unwrap()
}

/// Runs lines of the form `SCRIPT => PART OF THE REPLY`.
async fn check_scripts(redis: &mut Redis, cases: &str) {
    for (script, expected) in cases.lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        let reply = eval(redis, script).await;
        assert!(reply.contains(expected), "{script}: {reply}");
    }
}

#[tokio::test]
async fn script_calls_commands_and_libraries() {
    let (_cluster, _served, mut redis) = start().await;
    let digest = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    check(&mut redis, &format!(r#"
        evalsha {digest} 0 => -NOSCRIPT ...
        script load "return 1" => ${digest}
        evalsha {digest} 0 => :1
        eval "return (" 0 => -ERR Error compiling script ...
        eval "return {{KEYS[1], ARGV[1], 2.9, true, false, {{ok='fine'}}, nil, 1}}" 1 k v => *6 $k $v :2 :1 $-1 +fine
        eval "redis.call('set', 'a', 1e15); return redis.call('incr', 'a')" 0 => :1000000000000001
        eval "return cjson.encode(cjson.decode(ARGV[1]))" 0 '{{"a":[1,2.5,null]}}' => ${{\"a\":[1,2.5,null]}}
        eval "return bit.tohex(bit.bor(bit.lshift(1, 31), 2, 4))" 0 => $80000006
        eval "return {{string.match('id:12:34', '(%a+):(%d+):(%d+)')}}" 0 => *3 $id $12 $34
        eval "local t = {{2, 3}}; table.insert(t, 2, 1); table.sort(t); return t" 0 => *3 :1 :2 :3
        eval "return {{('a.b'):gsub('%.', '-'), ('a.b'):find('.', 1, true)}}" 0 => *3 $a-b :2 :2
        eval "return redis.pcall('nosuch').err ~= nil" 0 => :1
        eval "return redis.error_reply('NO\\r\\n+OK way')" 0 => -NO  +OK way
        eval "redis.call('set', 'b', 'x'); redis.call('incr', 'b')" 0 => -ERR value is not an integer ...
        eval_ro "return redis.call('del', 'b')" 0 => -ERR Write commands are not allowed ...
        eval_ro "return redis.call('get', 'b')" 0 => $x
        eval "return redis.call('flushall')" 0 => -ERR This Redis command is not allowed ...
        eval "redis.call('set', 'b', 1); return redis.call('keys', '*')" 0 => -ERR a listing would miss ...
        eval "redis.call('keys', 'slot*'); return redis.call('set', 'slot', 1)" 0 => -ERR a listing is not atomic...
        eval "redis.call('scan', 0); return redis.call('incr', 'slot')" 0 => -ERR a listing is not atomic...
        eval "redis.call('del', 'b'); return {{redis.call('keys', 'b'), redis.call('scan', 0, 'match', 'b')}}" 0 => *2 *0 *2 $0 *0
        eval "return redis.call('del', unpack(redis.call('keys', '*')))" 0 => :1
        script flush => +OK
        script exists {digest} => *1 :0"#)).await;
}

#[tokio::test]
async fn script_cannot_escape_its_limits_and_then_writes_nothing() {
    let (_cluster, _served, mut redis) = start().await;

    // Takes 97 million steps in little time.
    let prelude = "redis.call('set', 'a', 1); local long = (' '):rep(1e3):rep(1e3) .. 1
        for i = 1, 776 do long:find('x') end
        local function endless() while true do end end
        local many, wide = {}, {}
        for i = 1, 7000 do many[i] = long end
        for i = 1, 30 do wide = {wide, wide} end";

    let cases = "endless() => steps
        while true do pcall(endless) end => steps
        xpcall(endless, endless) => steps
        local f, t = table.foreach, {} for i = 1, 60 do t = {[t] = f, [{[t] = f}] = f} end f(t, f) => steps
        pcall(long.match, long, ('.*'):rep(20) .. 'b') => steps
        long:find('%b x') => steps
        long:gfind('(.*)%1x')() => steps
        long:find('[' .. long .. ']x') => steps
        long:gsub('', ('%0'):rep(1e5)) => steps
        math.max(unpack(many)) => steps
        string.char(unpack(many)) => steps
        string.format(('%d'):rep(7000), unpack(many)) => steps
        table.insert({}, -2e9, 1) => steps
        local t = {}; for i = 1, 1e5 do t[i] = 1 end; table.sort(t, rawequal) => steps
        pcall(cjson.encode, wide) => steps
        return wide => steps
        while true do long = long .. long end => memory
        pcall(string.rep, long, 100) => memory
        pcall(string.match, long:rep(3), ('(.'):rep(9) .. '*' .. (')'):rep(9), 1e6) => memory
        return many => size of a reply
        pcall(redis.call, 'del', unpack(many)) => size of a command
        for i = 1, 15 do redis.pcall('set', i, long) end => split it";

    for (body, limit) in cases.lines().map(|line| line.split_once(" => ").unwrap()) {
        let reply = eval(&mut redis, &format!("{prelude} {body}")).await;
        assert!(reply.starts_with("-ERR not applied") && reply.contains(limit), "{body}: {reply}");
        assert_eq!(redis.call("dbsize").await, ":0", "{body}");
    }
}

#[tokio::test]
async fn script_reaches_no_loader_file_or_unbounded_recursion() {
    let (_cluster, _served, mut redis) = start().await;
    let hidden = "load loadstring loadfile dofile require os io debug coroutine newproxy getfenv \
                  setfenv collectgarbage print package host";
    for name in hidden.split(' ') {
        check_scripts(&mut redis, &format!("return {name} => nonexistent global")).await;
    }
    let cases = "return type(('').dump) => $nil
        return type(select(2, pcall(cjson.decode, 'x'))) => $string
        return string.find(('a'):rep(2e5), ('a?'):rep(2e5)) => too complex
        local t = {}; t.t = t; return cjson.encode(t) => too deep
        return cjson.decode(('['):rep(1e5)) => too deep
        local t = {}; t[1] = t; return t => *1 -ERR reached lua stack limit
        local function f() return 1 + f() end; f() => stack overflow
        local function f() table.sort({1, 2}, f) end; f() => stack overflow
        \x1bLuaQ => binary chunk";
    check_scripts(&mut redis, cases).await;
}

/// The bundled Lua has none of the patches.
#[tokio::test]
async fn faults_that_redis_patched_in_lua_are_out_of_reach() {
    let (_cluster, _served, mut redis) = start().await;

    // CVE-2025-49844: nothing refers to the name of a chunk while its first byte is read. Only the
    // reader of `load` can collect garbage then. Later collections in the parser keep the name.
    let names: String = (0..6000).map(|number| format!("'{number}',")).collect();
    let use_after_free = format!(
        "load(function() collectgarbage() end) => nonexistent global variable 'load'
        local t = {{{names}}} error('x') => -ERR user_script:1: x"
    );

    // CVE-2025-46817: a range or an index overflows.
    let overflow = "unpack({1}, 0, 2147483647) => too many results
        unpack({1}, -2147483648, 2147483646) => too many results
        unpack({1}, -2147483648, -2) => too many results
        unpack({1}, 2^32 - 2, 2^31 - 2) => out of range
        unpack({1}, 0/0, 1) => out of range
        return type(({1})[-2147483648]) .. type(unpack({1}, -2^31, -2^31)) => $nilnil";

    // CVE-2025-46819: the lexer's counters overflow in a source of gigabytes.
    let long_string = |level| format!("return [{0}[x]{0}]", "=".repeat(level));
    let lexer = format!(
        "loadstring('') => nonexistent global\n{} => $x\n{} => at most 65536 bytes",
        long_string(32_000),
        long_string(33_000)
    );

    check_scripts(&mut redis, &[&use_after_free, overflow, &lexer].join("\n")).await;
}

#[tokio::test]
async fn script_leaves_nothing_for_the_next() {
    let (_cluster, _served, mut redis) = start().await;
    let shared = "_G string table math bit cjson redis getmetatable(_G) getmetatable('') \
                  getmetatable('').__index";
    let writes = "t.len=1 rawset(t,1,1) setmetatable(t,{}) table.insert(t,1) table.insert(t,1,1)";
    for table in shared.split(' ') {
        for write in writes.split(' ') {
            check_scripts(&mut redis, &format!("local t = {table}; {write} => readonly")).await;
        }
    }
    let draw = "return math.random(2^50)";
    let seeded = eval(&mut redis, &format!("math.randomseed(1) {draw}")).await;
    assert_eq!(eval(&mut redis, &format!("math.randomseed(1) {draw}")).await, seeded);
    eval(&mut redis, "math.randomseed(1)").await;
    assert_ne!(eval(&mut redis, draw).await, seeded);
    check_scripts(&mut redis, "KEYS[1] = 1; return #KEYS => :1\nreturn #KEYS => :0").await;
}

#[tokio::test]
async fn timing_ordinary_sizes_fit() {
    let (_cluster, _served, mut redis) = start().await;
    let cases = "for i = 1, 1e4 do redis.call('incrby', 'a', 1) end return redis.call('get', 'a') => $10000
        local t = {} for i = 1, 7999 do t[i] = 'a' end return redis.call('exists', unpack(t)) => :7999
        local t = {} for i = 1, 1e4 do t[i] = {id = 'user:' .. i} end return #cjson.decode(cjson.encode(t)) => :10000
        for i = 1, 1e4 do redis.call('set', 'k' .. i, 1) end return 1 => :1
        local n = 0 for _, k in ipairs(redis.call('keys', 'k*')) do n = n + redis.call('del', k) end return n => :10000
        return #{pcall(string.byte, ('a'):rep(30), 1, 30)} => :31
        return #(' ' .. ('a'):rep(1e5)):match('^%s*(.-)%s*$') => :100000
        return #('abc,'):rep(1e4):gsub('[^,]+', '<%0>') => :60000
        local s = ('a'):rep(1e6) for i = 1, 100 do s = s .. 'b' end return #s => :1000100";
    check_scripts(&mut redis, cases).await;
}

/// The results are those of Redis 7.0.
#[tokio::test]
async fn cjson_keeps_holes_and_bytes() {
    let (_cluster, _served, mut redis) = start().await;
    let cases = r#"return cjson.encode({1, nil, 3}) => $[1,null,3]
        return cjson.encode({[11] = 1}) => excessively sparse array
        return cjson.encode({{}, {[0] = true}}) == '[{},{"0":true}]' => :1
        return cjson.encode({1e15, 1/3, 2^53}) => $[1e+15,0.33333333333333,9.007199254741e+15]
        return cjson.encode(0/0) => must not be NaN or Inf
        return cjson.encode('/\0\127\255') == '"\\/\\u0000\\u007f\255"' => :1
        return cjson.decode(' { "a" : [ "\255\\u00e9" ] } ').a => *1 $\xff\xc3\xa9
        return cjson.decode('[1,]') => Expected value
        return cjson.decode('{[1]:1}') => Expected
        return cjson.decode('1 2') => Expected the end"#;
    check_scripts(&mut redis, cases).await;
}

#[tokio::test]
async fn replaced_functions_agree_with_those_of_lua() {
    let (_cluster, _served, mut redis) = start().await;
    for seed in 1..=20 {
        let script = format!("local seed = {seed}\n{}", include_str!("random_calls.lua"));
        let expected: Vec<mlua::BString> = mlua::Lua::new().load(&script).eval().unwrap();
        let reply = eval(&mut redis, &script).await;
        let mut lines = reply.split(' ');
        assert_eq!(lines.next().unwrap(), format!("*{}", expected.len()), "{reply}");
        for (line, expected) in lines.zip(expected) {
            assert_eq!(line, format!("${}", expected.escape_ascii()).replace(' ', "\\x20"));
        }
    }
}

#[tokio::test]
async fn cache_forgets_the_oldest_scripts_beyond_its_bytes() {
    let (_cluster, _served, mut redis) = start().await;
    let mut digests = Vec::new();
    for number in 0..130 {
        digests.push(redis.call(&format!("script load --{number:065000}")).await.split_off(1));
    }
    check(&mut redis, &format!("script exists {} {} => *2 :0 :1", digests[0], digests[9])).await;
}

#[tokio::test]
async fn concurrent_scripts_are_atomic() {
    let (_cluster, served, mut redis) = start().await;
    let transfer = "eval \"local a, b = redis.call('get', KEYS[1]), redis.call('get', 'b')
                    redis.call('mset', KEYS[1], a - 1, 'b', b + 1); return a + b\" 1 a";
    redis.call("mset a 100 b 0").await;
    let clients = join_all((0..8).map(async |_| {
        let mut redis = Redis::connect(served.redis).await;
        let mut done = 0;
        while done < 10 {
            let reply = redis.call(transfer).await;
            assert!(reply == ":100" || reply.starts_with("-TRYAGAIN"), "{reply}");
            done += usize::from(reply == ":100");
        }
    }));
    within_timeout(clients).await;
    assert_eq!(redis.call("mget a b").await, "*2 $20 $80");
}
